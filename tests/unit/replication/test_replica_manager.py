"""Replication between the replica managers of several nodes: writes, failovers, slow followers and the ISR."""

import pytest

from gimmal.replication.append_pipeline import BATCH_BYTES
from gimmal.replication.leader_state import LeaderState
from gimmal.replication.parameters import COMMIT_AFTER_S, SLOW_AFTER_S
from gimmal.store.numbers import NOOP
from gimmal.wire.replication_messages import Append, AppendAck, Histories
from tests.harness.replicas.replica_group import ReplicaGroup, get, set_


@pytest.fixture
def group() -> ReplicaGroup:
    """Return three nodes; n1 leads and is ready."""
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(2 * COMMIT_AFTER_S)
    assert [group.log(name) for name in group.incarnations] == ["1|", "1|", "1|"]
    return group


def leader_state_of(group: ReplicaGroup, name: str) -> LeaderState:
    leader_state = group.replica(name).leader_state
    assert leader_state is not None
    return leader_state


# -- one write


def test_a_write_is_acknowledged_when_all_in_sync_replicas_have_it(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.deliver("n1->n2")
    group.deliver("n2->n1")
    assert group.results == {}
    group.deliver("n1->n3")
    group.deliver("n3->n1")
    assert group.results == {"a": True}
    assert [group.keys(name) for name in group.incarnations] == [["a"], [], []]


def test_committed_writes_leave_no_uncommitted_bytes_also_with_a_long_low_watermark(group: ReplicaGroup) -> None:
    manager = group["n1"]
    manager.propose(group.replica("n1"), None, (7, 9, (1, 2, 3, 4)), set_("a"), group.instant().unix_ms)
    assert manager.uncommitted_bytes == group.replica("n1").uncommitted_bytes > 0
    group.settle()
    assert manager.uncommitted_bytes == 0


def test_a_commit_without_another_write_is_sent_after_COMMIT_AFTER_S(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.settle()
    assert group["n1"].next_deadline() == group.now + COMMIT_AFTER_S
    group.run(COMMIT_AFTER_S)
    assert [group.keys(name) for name in group.incarnations] == [["a"]] * 3


def test_a_commit_is_sent_with_the_next_write(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.settle()
    group.write("n1", "b")
    group.settle()
    assert group.keys("n2") == ["a"]


def test_an_idle_node_sends_nothing_and_has_no_deadline(group: ReplicaGroup) -> None:
    group.run(10)
    assert all(not replica_manager.drain(group.instant()) for replica_manager in group.replica_manager.values())
    assert {group[name].next_deadline() for name in group.incarnations} == {float("inf")}


def test_a_leader_sends_one_append_per_follower_and_turn(group: ReplicaGroup) -> None:
    group = ReplicaGroup("n1", "n2", "n3", partitions=5)
    group.run(1)
    for partition in range(5):
        group.write("n1", *(f"{partition}{packet}" for packet in "abc"), partition=partition)
    sent = group.deliver()
    assert [type(message) for message in sent] == [Append, Append]
    for append in sent:
        assert isinstance(append, Append)
        assert [len(section[5]) for section in append.sections] == [3] * 5
    answers = group.deliver()
    assert [type(message) for message in answers] == [AppendAck, AppendAck]
    assert len(group.results) == 15


def test_a_write_to_a_single_replica_commits_at_once() -> None:
    group = ReplicaGroup("n1")
    group.write("n1", "a")
    assert group.results == {"a": True}
    assert group.deliver() == []


def test_a_leader_without_followers_truncates_its_log() -> None:
    group = ReplicaGroup("n1")
    for number in range(500):
        group.write("n1", f"k{number}")
    log = group.replica("n1").log
    assert log.last == 501
    assert log.size_bytes < 64 * 1024


def test_nothing_commits_below_the_minimum_of_in_sync_replicas(group: ReplicaGroup) -> None:
    group.fence("n2")
    group.fence("n3")
    group.apply_table()
    group.write("n1", "a")
    group.run(1)
    assert group.results == {}
    group.unfence("n3")
    group.alter("n1", "n3")
    group.apply_table()
    group.run(1)
    assert group.results == {"a": True}


# -- another leader


def test_a_deposed_leader_reports_its_proposals_as_undecided(group: ReplicaGroup) -> None:
    group.cuts.add("n1")
    group.write("n1", "a")
    group.flush()
    group.elect("n2")
    group.apply_table()
    assert group.undecided == ["a"]
    group.run(1)
    group.cuts.clear()
    group.run(2)
    assert group.results == {}
    assert {group.log(name) for name in group.incarnations} == {"12|"}, "n1 has truncated its uncommitted entry"


def test_the_next_leader_keeps_entries_of_an_in_sync_replica(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.deliver("n1->n2")
    group.drop()
    group.elect("n2")
    group.apply_table()
    group.run(1)
    assert {group.log(name) for name in group.incarnations} == {"112|"}
    assert group.keys("n3") == ["a"]


def test_a_new_leader_is_not_ready_before_its_no_op_commits(group: ReplicaGroup) -> None:
    group.elect("n2")
    group.apply_table()
    replica = group.replica("n2")
    assert not replica.is_ready
    assert replica.log.entries[-1][5] == (NOOP,)
    group.settle()
    assert replica.is_ready


def test_a_follower_with_a_newer_table_is_aligned_when_its_leader_has_the_table_too(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.deliver("n1->n3")
    group.drop()
    group.elect("n2")
    group.apply_table("n3")
    assert [type(message) for message in group.deliver("n3->n2")] == [Histories]
    group.apply_table("n1", "n2")
    group.settle()
    assert group.log("n3") == "1|2", "the leader aligns it as soon as it leads"


def test_a_follower_refuses_appends_of_an_older_epoch(group: ReplicaGroup) -> None:
    group.elect("n2")
    group.apply_table("n2", "n3")
    group.write("n1", "a")
    (append,) = group.deliver("n1->n3")
    assert isinstance(append, Append)
    (ack,) = (message for message in group.deliver("n3->n1") if isinstance(message, AppendAck))
    assert ack.refused == (0,)
    assert group.results == {}
    assert group.log("n3") == "1|"


def test_a_fenced_replica_appends_nothing(group: ReplicaGroup) -> None:
    group.fence("n3")
    group.apply_table("n3")
    group.write("n1", "a")
    group.settle()
    assert group.log("n3") == "1|"
    assert group.results == {}


def test_a_read_returns_committed_values_only(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    assert group.replica("n1").read(get("a"), 0) is None
    group.settle()
    assert group.replica("n1").read(get("a"), 0) is not None


# -- the in-sync replicas


def test_a_silent_follower_leaves_the_isr_and_returns(group: ReplicaGroup) -> None:
    group.cuts.add("n3")
    group.write("n1", "a")
    group.run(SLOW_AFTER_S / 2)
    assert group.decide("n1") is None
    group.run(SLOW_AFTER_S)
    assert group.results == {}
    decision = group.decide("n1")
    assert decision is not None
    assert decision.request.changes == ((0, 1, 1, (("n1", 1), ("n2", 2))),)
    group.apply_table("n1")
    assert group.results == {"a": True}, "the row is enough; the reply may come later"
    group.reply("n1", decision)
    group.cuts.clear()
    group.run(2)
    decision = group.decide("n1")
    assert decision is not None
    assert decision.request.changes == ((0, 1, 2, (("n1", 1), ("n2", 2), ("n3", 3))),)


def test_a_slow_node_leaves_the_isr_of_all_partitions_at_once() -> None:
    group = ReplicaGroup("n1", "n2", "n3", partitions=4)
    group.run(1)
    group.cuts.add("n2")
    group.write("n1", "a", partition=3)
    group.run(2 * SLOW_AFTER_S)
    decision = group.decide("n1")
    assert decision is not None
    assert [change[0] for change in decision.request.changes] == [0, 1, 2, 3]


def next_isr(group: ReplicaGroup) -> list[str] | None:
    """Grant the request of n1 if it makes one within a second, and return the names in it."""
    group.run(1)
    decision = group.decide("n1")
    if decision is None:
        return None
    group.apply_table("n1")
    group.reply("n1", decision)
    ((*_, in_sync),) = decision.request.changes
    return sorted(name for name, _ in in_sync)


def test_a_slow_follower_keeps_following_and_replaces_a_silent_one(group: ReplicaGroup) -> None:
    group.replica_manager["n1"].on_slow_nodes((group.incarnations["n3"],), wants_probes=False)
    assert next_isr(group) == ["n1", "n2"]
    group.write("n1", "a")
    assert next_isr(group) is None
    assert group.replica("n3").read(get("a"), 0) is not None
    group.cuts.add("n2")
    group.write("n1", "b")
    assert [next_isr(group), next_isr(group)] == [["n1", "n2", "n3"], ["n1", "n3"]]
    assert group.results == {"a": True, "b": True}


def test_a_slow_follower_returns_so_that_the_replicas_can_be_reduced(group: ReplicaGroup) -> None:
    group.replica_manager["n1"].on_slow_nodes((group.incarnations["n3"],), wants_probes=False)
    assert next_isr(group) == ["n1", "n2"]
    group.rows[0] = group.rows[0]._replace(version=group.rows[0].version + 1, removing=("n2",))
    group.apply_table("n1")
    assert next_isr(group) == ["n1", "n2", "n3"]


def test_slow_followers_stay_if_the_other_replicas_are_too_few(group: ReplicaGroup) -> None:
    group.replica_manager["n1"].on_slow_nodes((group.incarnations["n2"], group.incarnations["n3"]), wants_probes=False)
    assert next_isr(group) is None


def test_the_isr_does_not_shrink_below_the_minimum() -> None:
    group = ReplicaGroup("n1", "n2")
    group.run(1)
    group.cuts.add("n2")
    group.write("n1", "a")
    group.run(5)
    assert group.decide("n1") is None
    assert group.results == {}


def test_a_requested_isr_member_is_waited_for_until_the_table_has_the_decision(group: ReplicaGroup) -> None:
    group.alter("n1", "n2")
    group.apply_table()
    group.run(1)
    granted = group.decide("n1")
    assert granted is not None
    assert granted.made == 1
    group.cuts.add("n3")
    group.write("n1", "a")
    group.run(1)
    group.reply("n1", granted)
    assert group.results == {}, "the reply alone does not contain the row"
    group.cuts.clear()
    group.run(2)
    assert group.results == {"a": True}


def test_a_refused_isr_member_is_not_waited_for(group: ReplicaGroup) -> None:
    group.alter("n1", "n2")
    group.apply_table()
    group.run(1)
    group.cuts.add("n3")
    group.write("n1", "a")
    refused = group.decide("n1", grants=False)
    assert refused is not None
    group.run(1)
    group.reply("n1", refused)
    assert group.results == {}, "the table that the reply refers to has not arrived: its row may differ"
    group.apply_table("n1")
    assert group.results == {"a": True}


def test_a_restarted_replica_joins_the_isr_when_it_has_caught_up(group: ReplicaGroup) -> None:
    group.write("n1", "a", "b")
    group.settle()
    group.restart("n3")
    group.apply_table()
    group.settle()
    assert group.log("n3") == "111|"
    decision = group.decide("n1")
    assert decision is not None
    assert decision.request.changes[0][3] == (("n1", 1), ("n2", 2), ("n3", group.incarnations["n3"].number))


def test_an_acknowledgement_of_an_earlier_incarnation_is_ignored(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.deliver("n1->n3")
    group.flush()
    group.restart("n3")
    group.apply_table("n1")
    group.deliver("n3->n1")
    decision = group.decide("n1")
    assert decision is None
    assert group.results == {}


def catching_up() -> ReplicaGroup:
    """Return a group in which n2 has just become leader, and n3 has the first of its three long entries."""
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(1)
    group.cuts.add("n3")
    for key in ("a", "b", "c"):
        group.propose("n1", key, set_(key, bytes(BATCH_BYTES)))
    group.settle()
    group.alter("n1", "n2")
    group.apply_table()
    assert list(group.results) == ["a", "b", "c"]
    group.cuts.clear()
    group.elect("n2")
    group.apply_table("n2", "n3")
    group.deliver_until(Histories)
    group.deliver_packet(group.take("n2->n3")[0])
    assert group.log("n3") == "1|1"
    return group


def test_a_replica_joins_the_isr_only_with_the_log_of_the_previous_epoch() -> None:
    """The new leader has committed nothing yet, but the entries of the previous epoch may be committed."""
    group = catching_up()
    group.deliver("n3->n2")
    leader_state = leader_state_of(group, "n2")
    progress = leader_state.followers_by_member[group.incarnations["n3"]]
    assert (progress.match, group.replica("n2").commit, leader_state.epoch_start) == (2, 1, 4)
    assert group.decide("n2") is None
    group.apply_table()
    group.run(2)
    decision = group.decide("n2")
    assert decision is not None
    assert group.log("n3") == "11112|"
