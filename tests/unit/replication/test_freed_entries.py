"""Replicas free the entries that all of them and their disks have, and keep those that one of them may need."""

import pytest

from gimmal.replication.leader_state import PartitionState
from gimmal.replication.parameters import COMMIT_AFTER_S
from gimmal.replication.replica import FREE_FROM_BYTES
from gimmal.wire.commands import ENTRY_BYTES
from tests.harness.replicas.replica_group import ReplicaGroup, state_of
from tests.harness.replicas.stored_replica_group import StoredReplicaGroup

MANY = FREE_FROM_BYTES // ENTRY_BYTES + 1


def group_with(state: PartitionState, names: str = "abc") -> ReplicaGroup:
    """Return a group whose leader a is ready. Nodes outside the ISR get no messages."""
    group = ReplicaGroup(*names, partitions=0)
    group.cuts.update(set(names) - {member.name for member in state.in_sync})
    group.apply_state(state)
    group.run(2 * COMMIT_AFTER_S)
    return group


def commit(group: ReplicaGroup, count: int) -> None:
    """Write entries, and let the followers know that they have committed."""
    group.fill("a", count)
    group.run(2 * COMMIT_AFTER_S)


def test_a_log_is_freed_on_all_replicas_when_it_has_some_kilobytes() -> None:
    group = group_with(state_of(1, 1, "a", "abc"))
    commit(group, 2)
    assert [group.log(name) for name in "abc"] == ["111|"] * 3
    commit(group, MANY)
    assert [group.log(name) for name in "abc"] == ["." * (3 + MANY) + "|"] * 3
    assert [group[name].status()["log_bytes"] for name in "abc"] == [0] * 3


def test_uncommitted_entries_are_not_freed() -> None:
    group = group_with(state_of(1, 1, "a", "abc"))
    group.fill("a")
    group.deliver()
    group.fill("a", MANY)
    group.deliver("b->a")
    group.deliver("c->a")
    assert group.log("a") == "..|" + "1" * MANY
    assert group["a"].status()["log_bytes"] == group["a"].uncommitted_bytes


@pytest.mark.parametrize(
    "state",
    [
        state_of(1, 1, "a", "ab"),
        state_of(1, 1, "a", "ab", assigned="ab")._replace(is_under_replicated=True),
        state_of(1, 1, "a", "ab")._replace(is_under_replicated=False),
    ],
    ids=["lags", "is fenced", "is being added"],
)
def test_no_replica_frees_entries_while_one_is_not_in_sync(state: PartitionState) -> None:
    group = group_with(state)
    commit(group, MANY)
    assert [group.log(name) for name in "ab"] == ["1" * (1 + MANY) + "|"] * 2


def test_a_replica_that_was_away_during_a_failover_needs_no_snapshot() -> None:
    group = group_with(state_of(1, 1, "a", "abc"))
    commit(group, MANY)
    group.cuts.add("c")
    group.apply_state(state_of(1, 2, "a", "ab"))
    commit(group, MANY)
    group.cuts.clear()
    group.apply_state(state_of(2, 3, "b", "ab"))
    group.run(1.0)
    assert group.replica("c").commit == group.replica("b").commit == 2 + 2 * MANY
    assert group["c"].snapshots_taken == 0


def test_entries_that_were_kept_for_a_replica_are_freed_when_it_is_in_sync_again() -> None:
    group = group_with(state_of(1, 1, "a", "abc"))
    group.cuts.add("c")
    group.apply_state(state_of(1, 2, "a", "ab"))
    commit(group, MANY)
    group.cuts.clear()
    group.run(1.0)
    assert all(group.replica(name).log.entries for name in "abc")
    group.apply_state(state_of(1, 3, "a", "abc"))
    assert not any(group.replica(name).log.entries for name in "abc")


def test_a_follower_keeps_the_entries_that_its_disk_lacks() -> None:
    group = StoredReplicaGroup("a", "b", "c")
    group.converge()
    follower = group.replica("b")
    last, epoch = follower.log.last, follower.epoch
    group.fill("a", MANY)
    entries = tuple(group.replica("a").log.entries[-MANY:])
    # The leader may have dropped this replica from the ISR, and have committed without it.
    assert follower.append_from_leader(last, epoch, entries, last + MANY)
    assert (follower.log.base, follower.commit) == (last, last + MANY)


def test_a_new_leader_knows_the_time_of_the_last_entry_although_it_is_freed() -> None:
    group = group_with(state_of(1, 1, "a", "abc"))
    written_ms = group.instant().unix_ms
    commit(group, MANY)
    group.run(3.0)
    assert not group.replica("b").log.entries
    group.apply_state(state_of(2, 2, "b", "abc"))
    group.settle()
    leader_state = group.replica("b").leader_state
    assert leader_state is not None
    assert leader_state.inherited_ms == written_ms
