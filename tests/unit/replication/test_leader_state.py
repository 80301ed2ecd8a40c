"""The state of a leader, as properties: which acknowledgements commit an entry, and which replicas may join the ISR."""

import pytest

from gimmal.replication.leader_state import LeaderState, PartitionState, PendingIsr, Progress
from gimmal.types import Incarnation

LIVES = {name: Incarnation(name, number) for number, name in enumerate(("n1", "n2", "n3", "n4", "n5"), 1)}
N1, N2, N3, N4, _ = LIVES.values()


def members(names: str) -> tuple[Incarnation, ...]:
    return tuple(LIVES[name] for name in names.split())


def view(in_sync: str, assigned: str = "n1 n2 n3", version: int = 1, min_in_sync: int = 2) -> PartitionState:
    return PartitionState(5, version, N1, members(assigned), members(in_sync), min_in_sync)


def leader_state(first: PartitionState, epoch_start: int = 0) -> LeaderState:
    made = LeaderState(N1, first, epoch_start)
    made.apply_partition_state(first)
    return made


def acknowledge(leader: LeaderState, drawing: str) -> int:
    """Acknowledge as the bars show, "n2 xxx" being entry 3 by n2; return the length of n1's own log."""
    last = 0
    for bar in drawing.split(","):
        name, _, length = bar.strip().partition(" ")
        if name == "n1":
            last = len(length)
        elif length:
            leader.followers_by_member[LIVES[name]].on_acknowledged(len(length) if length != "-" else 0)
    return last


def proposal_of(leader: LeaderState) -> PendingIsr | None:
    return leader.pending_isr


# -- commits


@pytest.mark.parametrize(
    ("in_sync", "drawing", "commit"),
    [
        ("n1 n2 n3", "n1 xxxxx, n2 xxxxx, n3 xxxxx", 5),
        ("n1 n2 n3", "n1 xxxxx, n2 xxxx, n3 xxx", 3),
        ("n1 n2 n3", "n1 xxxxx, n2 xxxxx, n3 -", 0),
        ("n1 n2 n3", "n1 xxxxx, n2 xxxxx, n3", 0),  # no acknowledgement of n3
        ("n1 n2", "n1 xxxxx, n2 xxxx, n3", 4),  # n3 holds a replica, and does not count
        ("n1 n2", "n1 xxxxx, n2 xxxx, n3 xxxxx", 4),
        ("n1 n2", "n1 xx, n2 xxxx", 2),  # the leader's own log counts too
        ("n1", "n1 xxxxx, n2 xxxxx, n3 xxxxx", 0),  # fewer replicas than the minimum are in sync
    ],
)
def test_an_entry_commits_when_all_in_sync_replicas_have_it(in_sync: str, drawing: str, commit: int) -> None:
    leader = leader_state(view(in_sync))
    assert leader.committed(acknowledge(leader, drawing)) == commit


@pytest.mark.parametrize(("epoch_start", "commit"), [(0, 4), (3, 4), (4, 0), (5, 0)])
def test_nothing_commits_without_an_entry_of_this_epoch(epoch_start: int, commit: int) -> None:
    leader = leader_state(view("n1 n2"), epoch_start)
    assert leader.committed(acknowledge(leader, "n1 xxxxx, n2 xxxx")) == commit


def test_a_single_replica_commits_its_log_if_the_minimum_is_one() -> None:
    leader = leader_state(view("n1", "n1", min_in_sync=1))
    assert (leader.followers, leader.required_acks, leader.committed(3)) == ((), (), 3)


@pytest.mark.parametrize(
    ("proposed", "commit"),
    [("n1 n2 n3", 2), ("n1 n2 n4", 3), ("n1", 4), ("n1 n2", 4)],  # in-sync replicas count as well
)
def test_a_requested_isr_member_has_to_acknowledge(proposed: str, commit: int) -> None:
    leader = leader_state(view("n1 n2", "n1 n2 n3 n4"))
    last = acknowledge(leader, "n1 xxxxx, n2 xxxx, n3 xx, n4 xxx")
    leader.propose(members(proposed))
    assert leader.committed(last) == commit


def test_a_requested_isr_does_not_count_towards_the_minimum() -> None:
    leader = leader_state(view("n1"))
    last = acknowledge(leader, "n1 xx, n2 xx")
    leader.propose(members("n1 n2"))
    assert not leader.can_commit
    assert leader.committed(last) == 0
    leader.apply_partition_state(view("n1 n2", version=2))
    assert leader.committed(last) == 2


def test_a_newer_row_ends_a_pending_isr() -> None:
    leader = leader_state(view("n1 n2"))
    leader.propose(members("n1 n2 n3"))
    leader.apply_partition_state(view("n1 n2", version=1))
    assert proposal_of(leader) == PendingIsr(1, members("n1 n2 n3")), "only the status or incarnation of a node is new"
    leader.apply_partition_state(view("n1 n2", version=2))
    assert proposal_of(leader) is None
    assert [progress.member for progress in leader.required_acks] == [N2]


@pytest.mark.parametrize(
    ("refused_version", "row_version", "is_over"),
    [(1, 1, True), (2, 1, False), (1, 2, True)],
)
def test_a_refusal_ends_a_pending_isr_if_the_row_is_the_same(
    refused_version: int, row_version: int, *, is_over: bool
) -> None:
    leader = leader_state(view("n1 n2"))
    leader.propose(members("n1 n2 n3"))
    if row_version > 1:
        leader.apply_partition_state(view("n1 n2", version=row_version))
    leader.on_refused(refused_version)
    assert (leader.pending_isr is None) is is_over


def test_an_outdated_refusal_does_not_end_a_later_request() -> None:
    leader = leader_state(view("n1 n2"))
    leader.propose(members("n1 n2 n3"))
    leader.apply_partition_state(view("n1 n2", version=2))
    leader.propose(members("n1 n2 n3"))
    leader.on_refused(1)
    assert leader.pending_isr is not None


def test_the_progress_of_a_follower_is_kept_while_it_holds_a_replica() -> None:
    leader = leader_state(view("n1 n2 n3"))
    acknowledge(leader, "n2 xxx, n3 xxx")
    kept = leader.followers_by_member[N2]
    leader.apply_partition_state(view("n1 n2", "n1 n2", version=2))
    assert leader.followers == (kept,)
    leader.apply_partition_state(view("n1 n2", version=3))
    assert leader.followers_by_member[N3].match == -1, "its later progress is unknown"


def test_another_incarnation_is_another_follower() -> None:
    leader = leader_state(view("n1 n2"))
    acknowledge(leader, "n2 xxx")
    reborn = Incarnation("n2", 9)
    leader.apply_partition_state(PartitionState(5, 2, N1, (N1, reborn, N3), (N1,), 2))
    assert leader.followers_by_member[reborn].match == -1
    assert N2 not in leader.followers_by_member


# -- joining the ISR


def follower(leader: LeaderState, match: int) -> Progress:
    progress = leader.followers_by_member[N3]
    progress.on_acknowledged(match)
    return progress


@pytest.mark.parametrize(
    ("match", "commit", "epoch_start", "may_join"),
    [
        (5, 5, 3, True),
        (6, 5, 3, True),
        (4, 5, 3, False),  # it lacks a committed entry
        (3, 3, 3, False),  # it lacks the no-op
        (3, 0, 3, False),  # nothing has committed here yet: entries up to `epoch_start` may be committed
        (4, 0, 3, True),
    ],
)
def test_a_replica_with_all_possibly_committed_entries_may_join_the_isr(
    match: int, commit: int, epoch_start: int, *, may_join: bool
) -> None:
    leader = leader_state(view("n1 n2"), epoch_start)
    assert leader.may_join(follower(leader, match), commit) is may_join


def test_one_isr_request_is_pending_at_a_time() -> None:
    leader = leader_state(view("n1 n2", "n1 n2 n3 n4"))
    progress = follower(leader, 5)
    leader.propose(members("n1 n2 n4"))
    assert not leader.may_join(progress, 5)
    assert not leader.may_drop(N2)


def test_in_sync_replicas_and_nodes_without_a_replica_do_not_join() -> None:
    leader = leader_state(view("n1 n2 n3"))
    progress = follower(leader, 5)
    assert not leader.may_join(progress, 5)
    leader.apply_partition_state(view("n1 n2", "n1 n2", version=2))
    assert not leader.may_join(progress, 5)


@pytest.mark.parametrize(
    ("in_sync", "member", "may_drop"),
    [("n1 n2 n3", N3, True), ("n1 n2 n3", N4, False), ("n1 n2", N2, False), ("n1 n2 n3", N2, True)],
)
def test_the_isr_does_not_shrink_below_the_minimum(in_sync: str, member: Incarnation, *, may_drop: bool) -> None:
    assert leader_state(view(in_sync)).may_drop(member) is may_drop
