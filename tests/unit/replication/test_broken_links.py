"""Nodes that reach the meta group, and not each other."""

from tests.harness.replicas.replica_group import ReplicaGroup


def decide_for(group: ReplicaGroup, seconds: float) -> None:
    """Advance the time, and decide the requests of n1 at once."""
    for _ in range(round(seconds / 0.05)):
        group.run(0.05)
        if decision := group.decide("n1"):
            group.apply_table()
            group.reply("n1", decision)


def test_a_silent_follower_stays_out_of_the_isr_of_an_idle_partition_until_it_replies() -> None:
    group = ReplicaGroup("n1", "n2", "n3", partitions=2)
    group.run(1.0)
    group.cuts.add("n3")
    group.write("n1", "a", partition=0)
    decide_for(group, 10.0)
    assert [len(row.in_sync) for row in group.rows.values()] == [2, 2]
    assert len(group.decisions) == 1
    group.cuts.clear()
    decide_for(group, 2.0)
    assert [len(row.in_sync) for row in group.rows.values()] == [3, 3]
