"""Unclean leader elections: a partition that lost writes uses no index, session or version again."""

from gimmal.cluster.meta import rows
from gimmal.store import keys as kv
from gimmal.store.key_state import version_of
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Incarnation
from gimmal.wire.codec import pack_value
from gimmal.wire.messages import Refusal
from gimmal.wire.replication_messages import SnapshotAck
from tests.harness.replicas.replica_group import ReplicaGroup

OPEN = (OPEN_SESSION,)
INCR = kv.incr_command(b"hits", 1)


def increment_in_session(group: ReplicaGroup, name: str, ticket: str, session: int, number: int = 1) -> None:
    replica = group.replica(name)
    group[name].propose(replica, ticket, (session, number, number), INCR, 1)
    group._collect(name)


def group_with_n3_behind() -> ReplicaGroup:
    """Return a group in which n1 and n2 have writes that n3 lacks."""
    group = ReplicaGroup("n1", "n2", "n3")
    group.write("n1", "old")
    group.settle()
    group.cuts.add("n3")
    group.write("n1", "gone", "lost")
    group.settle()
    group.alter("n1", "n2")
    group.apply_table()
    return group


def elect_unclean(group: ReplicaGroup) -> None:
    """Make n3 the unclean leader; n2 restarts replication from it."""
    for name in ("n1", "n2"):
        group.fence(name, is_restarted=False)
    group.version += 1
    group.change(0, rows.with_unclean_leader(group.rows[0], group.incarnations["n3"]))
    group.cuts.clear()
    group.unfence("n2")
    group.apply_table("n2", "n3")


def elect_unclean_and_sync(group: ReplicaGroup) -> None:
    """Make n3 the unclean leader and wait until n2 is in sync."""
    elect_unclean(group)
    group.settle()
    group.alter("n2", "n3")
    group.apply_table("n2", "n3")
    group.settle()


def test_a_lost_session_id_is_not_used_again() -> None:
    """Otherwise A's increment would count as a duplicate of B's, and would not be applied."""
    group = group_with_n3_behind()
    group.propose("n1", "session of A", OPEN)
    group.settle()
    elect_unclean_and_sync(group)
    group.write("n3", "new")
    group.propose("n3", "session of B", OPEN)
    group.settle()
    increment_in_session(group, "n3", "B", group.results["session of B"])
    increment_in_session(group, "n3", "A", group.results["session of A"])
    group.settle()
    assert group.results["B"] == 1
    assert group.results["A"].refusal == Refusal.SESSION_EXPIRED


def test_a_lost_version_is_not_used_again() -> None:
    group = group_with_n3_behind()
    lost = version_of(group.replica("n1").engine.keys.records[b"lost"])
    elect_unclean_and_sync(group)
    group.write("n3", "lost")
    group.propose("n3", "by version", kv.set_command(b"lost", pack_value(2), if_version=lost))
    group.settle()
    assert group.results["by version"] is False


def test_an_unclean_leader_keeps_its_log_and_replicates_it() -> None:
    group = group_with_n3_behind()
    assert group.log("n3") == "|11", "its entries are not known to be committed"
    elect_unclean_and_sync(group)
    assert group.keys("n3") == group.keys("n2") == ["old"]
    assert group.replica("n3").log.base == group.replica("n2").log.base == group.rows[0].epoch * 2**40
    assert group.replica("n3").engine.digest() == group.replica("n2").engine.digest()
    group.write("n3", "new")
    group.settle()
    group.elect("n2")
    group.apply_table("n2", "n3")
    group.write("n2", "newer")
    group.run(0.2)
    assert group.keys("n3") == group.keys("n2") == ["old", "new", "newer"]


def test_a_snapshot_of_an_unclean_leader_survives_the_next_row() -> None:
    """Otherwise it would be emptied again by the next row, without the leader noticing."""
    group = group_with_n3_behind()
    elect_unclean(group)
    group.deliver_until(SnapshotAck)
    group.drop()
    group.apply_table("n2")
    assert group.keys("n2") == ["old"]
    group.run(2.0)
    assert group.replica("n2").log.last == group.replica("n3").log.last


def test_a_reset_partition_does_not_use_indexes_again() -> None:
    group = ReplicaGroup("n1", partitions=1)
    group.propose("n1", "before", OPEN)
    group.fence("n1", is_restarted=True)
    group.incarnations["n1"] = Incarnation("n1", 2)
    group.replica_manager["n1"] = group._new("n1")
    group.fenced.clear()
    group.version += 1
    group.change(0, rows.with_unclean_leader(group.rows[0], group.incarnations["n1"]))
    group.apply_table()
    group.propose("n1", "after", OPEN)
    assert group.results["after"] > group.results["before"]
