"""Each safety check detects its violation."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest

from gimmal.cluster.table import FENCED
from gimmal.wire.peer_messages import AppendEntries, Vote, VoteRequest
from tests.sim.cluster.checks.fake_node import CLUSTER, FakeNode, node_row, partition_row, table, unregistered_node
from tests.sim.cluster.checks.safety import Checks
from tests.sim.cluster.host import HOME
from tests.sim.cluster.subject import UNREGISTERED, Identity
from tests.sim.violation import Violation

HEADER = (CLUSTER, 0, 0, 0, "n1", "n1:7701")
A, B, C = (1, 1, ("a",)), (1, 1, ("b",)), (2, 1, ("c",))


@pytest.fixture
def checks() -> Checks:
    return Checks(Counter())


def fake_nodes(count: int = 3) -> list[FakeNode]:
    return [FakeNode(f"n{number}") for number in range(1, count + 1)]


def run_checks(checks: Checks, *shown: FakeNode) -> None:
    for node in shown:
        checks.on_turn(node.host)


def vote(term: int, voter: str, candidate: str, *, is_pre_vote: bool = False, is_granted: bool = True) -> Vote:
    return Vote(*HEADER, voter, candidate, term, is_pre_vote, is_granted)


# -- Raft -------------------------------------------------------------------------------------------------------------


def test_two_leaders_in_one_term_are_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.is_leader = other.is_leader = True
    run_checks(checks, one)
    with pytest.raises(Violation, match="election safety"):
        run_checks(checks, other)


def test_a_leader_is_also_recognised_by_its_messages(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    append = AppendEntries(*HEADER, "n1/1", "n2/1", 1, 0, 0, 0, 1, ())
    checks.on_leaving(one.host, append)
    other.is_leader = True
    with pytest.raises(Violation, match="election safety"):
        run_checks(checks, other)


def test_a_second_vote_in_a_term_after_a_restart_is_detected(checks: Checks) -> None:
    one = FakeNode("n1")
    checks.on_leaving(one.host, vote(4, "n1/1", "n2/1"))
    checks.on_leaving(one.host, vote(4, "n1/1", "n2/1"))
    one.host.clear()
    with pytest.raises(Violation, match="one vote per term"):
        checks.on_leaving(one.host, vote(4, "n1/1", "n3/1"))


def test_a_candidate_votes_for_itself(checks: Checks) -> None:
    one = FakeNode("n1")
    checks.on_leaving(one.host, VoteRequest(*HEADER, "n1/1", "n2/1", 4, False, 0, 0))
    with pytest.raises(Violation, match="one vote per term"):
        checks.on_leaving(one.host, vote(4, "n1/1", "n3/1"))


def test_pre_votes_and_refusals_do_not_count_as_votes(checks: Checks) -> None:
    one = FakeNode("n1")
    checks.on_leaving(one.host, vote(4, "n1/1", "n2/1", is_pre_vote=True))
    checks.on_leaving(one.host, vote(4, "n1/1", "n2/1", is_granted=False))
    checks.on_leaving(one.host, vote(4, "n1/1", "n3/1"))


def test_different_entries_with_one_index_and_term_are_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.log, other.log = [A], [B]
    run_checks(checks, one)
    with pytest.raises(Violation, match="log matching"):
        run_checks(checks, other)


def test_equal_entries_with_different_predecessors_are_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.log, other.log = [A, C], [(2, 1, ("x",)), C]
    one.term = other.term = 2
    run_checks(checks, one)
    with pytest.raises(Violation, match="log matching"):
        run_checks(checks, other)


def test_a_leader_that_removes_an_entry_is_detected(checks: Checks) -> None:
    one = FakeNode("n1")
    one.is_leader, one.log = True, [A, B]
    run_checks(checks, one)
    one.log = [A]
    with pytest.raises(Violation, match="leader append-only"):
        run_checks(checks, one)


def test_a_follower_may_remove_only_uncommitted_entries(checks: Checks) -> None:
    one = FakeNode("n1")
    one.log, one.commit = [A, B], 1
    run_checks(checks, one)
    one.log, one.term = [A, C], 2
    run_checks(checks, one)
    one.log = [C]
    with pytest.raises(Violation, match="commit is"):
        run_checks(checks, one)


def test_different_committed_entries_at_one_index_are_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.log, one.commit = [A], 1
    other.log, other.commit, other.term = [C], 1, 2
    run_checks(checks, one)
    with pytest.raises(Violation, match="state machine safety"):
        run_checks(checks, other)


def test_a_snapshot_that_contradicts_the_log_is_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.log, one.commit = [A, B], 2
    other.compacted, other.log, other.commit, other.term = (2, 2), [(2, 1, ("d",))], 3, 2
    run_checks(checks, one)
    with pytest.raises(Violation, match="state machine safety"):
        run_checks(checks, other)


def test_a_leader_without_an_earlier_committed_entry_is_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.log, one.commit = [A], 1
    run_checks(checks, one)
    other.term, other.is_leader = 2, True
    with pytest.raises(Violation, match="leader completeness"):
        run_checks(checks, other)


def test_a_leader_without_an_entry_reported_later_as_committed_is_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    other.term, other.is_leader = 2, True
    run_checks(checks, other)
    one.log, one.commit = [A], 1
    with pytest.raises(Violation, match="leader completeness"):
        run_checks(checks, one)


def test_an_old_leader_may_lack_entries_of_later_terms(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.log, one.commit, one.term = [C], 1, 2
    run_checks(checks, one)
    other.term, other.is_leader = 1, True
    run_checks(checks, other)


def test_a_decreasing_term_or_commit_index_is_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.term = 2
    run_checks(checks, one)
    one.term = 1
    with pytest.raises(Violation, match="term is monotonic"):
        run_checks(checks, one)
    other.log, other.commit = [A], 1
    run_checks(checks, other)
    other.commit = 0
    with pytest.raises(Violation, match="commit index is monotonic"):
        run_checks(checks, other)


def test_a_change_inside_a_log_is_detected_by_the_final_check(checks: Checks) -> None:
    one = FakeNode("n1")
    one.log = [A, B]
    run_checks(checks, one)
    one.log = [B, B]
    run_checks(checks, one)
    with pytest.raises(Violation, match="log matching"):
        checks.raft.check_all_logs([one.host])


# -- tables -----------------------------------------------------------------------------------------------------------


def test_two_tables_with_one_version_are_detected(checks: Checks) -> None:
    one, other, _ = fake_nodes()
    one.current_table, other.current_table = table(5), table(5, partitions=[partition_row("n2")])
    run_checks(checks, one)
    with pytest.raises(Violation, match=r"one version, one table: .*partitions differ"):
        run_checks(checks, other)


def test_a_decreasing_table_version_is_detected(checks: Checks) -> None:
    one = FakeNode("n1")
    one.current_table = table(5)
    run_checks(checks, one)
    one.current_table = table(4)
    with pytest.raises(Violation, match="table version is monotonic"):
        run_checks(checks, one)


def test_only_an_unregistered_node_may_leave_a_cluster(checks: Checks) -> None:
    one, other, third = fake_nodes()
    for node in (one, other, third):
        node.current_table = table(5)
    third.registered_identity = Identity(CLUSTER, 3)
    run_checks(checks, one, other, third)
    one.registered_identity, one.current_table = UNREGISTERED, None
    run_checks(checks, one)
    other.current_table = None
    with pytest.raises(Violation, match="table version is monotonic: n2 lost"):
        run_checks(checks, other)
    third.registered_identity, third.current_table = UNREGISTERED, None
    with pytest.raises(Violation, match="registered nodes keep their cluster"):
        run_checks(checks, third)


def test_a_process_that_changes_its_voter_identity_is_detected(checks: Checks) -> None:
    one, _, _ = fake_nodes()
    run_checks(checks, one)
    one.voter = "n1/2"
    with pytest.raises(Violation, match="voter identity is stable"):
        run_checks(checks, one)


BAD_STEPS = {
    "incarnations are monotonic": (table(1, [node_row("n1", 5)]), table(2, [node_row("n1", 4)])),
    "one incarnation per name": (table(1, [node_row("n1", 5)]), table(2, [node_row("n1", 5, b"another process!")])),
    "removed rows are counted": (table(1, [node_row("n1"), node_row("n2")]), table(2, [node_row("n1")])),
    "epochs and versions are monotonic": (
        table(1, partitions=[partition_row("n1", 2, 2)]),
        table(2, partitions=[partition_row("n1", 1, 3)]),
    ),
    "one leader per epoch": (
        table(1, partitions=[partition_row("n1", 1, 1)]),
        table(2, partitions=[partition_row("n2", 1, 2)]),
    ),
    "one version, one row": (
        table(1, partitions=[partition_row("n1", 1, 1)]),
        table(2, partitions=[partition_row("n1", 2, 1)]),
    ),
}


@pytest.mark.parametrize("is_newer_seen_first", [False, True])
@pytest.mark.parametrize("check", BAD_STEPS)
def test_a_decreasing_field_of_a_table_is_detected(checks: Checks, check: str, *, is_newer_seen_first: bool) -> None:
    one, other, _ = fake_nodes()
    one.current_table, other.current_table = BAD_STEPS[check][::-1] if is_newer_seen_first else BAD_STEPS[check]
    run_checks(checks, one)
    with pytest.raises(Violation, match=check):
        run_checks(checks, other)


def test_tables_are_compared_across_missing_versions(checks: Checks) -> None:
    one, other, third = fake_nodes()
    one.current_table, other.current_table = table(1, [node_row("n1", 3)]), table(9, [node_row("n1", 2, status=FENCED)])
    run_checks(checks, one)
    with pytest.raises(Violation, match="incarnations are monotonic"):
        run_checks(checks, other)
    run_checks(checks, third)


def test_two_processes_with_one_incarnation_are_detected(checks: Checks) -> None:
    one, other_process = FakeNode("n1"), FakeNode("n1")
    other_process.host.uuid = b"another process!"
    one.registered_identity = other_process.registered_identity = Identity(CLUSTER, 7)
    run_checks(checks, one)
    with pytest.raises(Violation, match="one incarnation per name"):
        run_checks(checks, other_process)


def test_two_clusters_from_one_bootstrap_are_detected(checks: Checks) -> None:
    one, other, third = fake_nodes()
    one.registered_identity = Identity(CLUSTER, 1)
    unled = FakeNode("n8")
    unled.registered_identity = Identity(b"s" * 16, 0)
    other.registered_identity = Identity(bytes(16), 1)
    run_checks(checks, unled, one, unregistered_node("n9"))
    with pytest.raises(Violation, match="one cluster per bootstrap"):
        run_checks(checks, other)
    foreign_node = FakeNode("x1", group="foreign")
    foreign_node.registered_identity = Identity(bytes(16), 1)
    run_checks(checks, foreign_node, third)


@pytest.mark.parametrize(("voters", "outlives"), [("n1 n2", False), ("n2", True), ("n1 n2 n3", True)])
def test_a_cluster_without_registered_nodes_outlives_its_first_node_if_it_has_a_majority(
    checks: Checks, voters: str, outlives: bool
) -> None:
    rows = tuple(node_row(name)._replace(voter=name) for name in ("n1", "n2", "n3"))
    checks.tables.cluster_by_group[HOME] = CLUSTER
    checks.tables.history(CLUSTER).newest = replace(table(1), nodes=rows, voters=tuple(voters.split()))
    emptied = FakeNode("n1").host
    emptied.settings = replace(emptied.settings, expect=1)
    checks.tables.on_identity(emptied, Identity(bytes(16), 1))
    assert (checks.tables.cluster_by_group[HOME] == CLUSTER) == outlives


STEPS: list[Callable[[FakeNode], None]] = [
    lambda node: None,
    lambda node: setattr(node, "log", [A]),
    lambda node: setattr(node, "commit", 1),
    lambda node: setattr(node, "term", 2),
    lambda node: setattr(node, "log", [A, C]),
    lambda node: setattr(node, "is_leader", True),
    lambda node: setattr(node, "commit", 2),
    lambda node: node.compact(),
    lambda node: setattr(node, "current_table", table(3)),
]


def test_a_correct_history_passes(checks: Checks) -> None:
    one = FakeNode("n1")
    for step in STEPS:
        step(one)
        run_checks(checks, one)
    checks.raft.check_all_logs([one.host])
    assert checks.counts["elections"] == 1
