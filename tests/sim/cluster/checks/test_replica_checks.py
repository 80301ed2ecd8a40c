"""Each check of replicas detects its violation."""

from collections import Counter
from itertools import pairwise

import pytest

from gimmal.cluster.table import PartitionRow
from gimmal.types import Entry, Incarnation
from tests.sim.cluster.checks.fake_node import CLUSTER, FakeNode, node_row, partition_row, table
from tests.sim.cluster.checks.safety import Checks
from tests.sim.cluster.subject import Identity, ReplicaState
from tests.sim.violation import Violation


@pytest.fixture
def checks() -> Checks:
    return Checks(Counter())


def entry(epoch: int, key: bytes = b"k") -> Entry:
    return (epoch, 0, 0, 0, 0, (18, key))


class FakeReplica(FakeNode):
    """A fake node in incarnation 1 with a replica of partition 0."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.registered_identity = Identity(CLUSTER, 1)

    def show(self, checks: Checks, entries: list[Entry], commit: int, epoch: int = 1, *, leads: bool = False) -> None:
        last_epoch = entries[-1][0] if entries else 0
        self.logs[0] = entries
        self.replicas[0] = ReplicaState(0, 1, 1, epoch, epoch, leads, commit, len(entries), last_epoch, 1)
        checks.on_turn(self.host, [object()])


def test_different_committed_entries_are_detected(checks: Checks) -> None:
    FakeReplica("n1").show(checks, [entry(1)], 1)
    FakeReplica("n2").show(checks, [entry(1), entry(1, b"x")], 1)
    with pytest.raises(Violation, match="committed logs are equal"):
        FakeReplica("n3").show(checks, [entry(1, b"x")], 1)


def test_an_entry_that_one_turn_commits_and_compacts_is_compared(checks: Checks) -> None:
    replica = FakeReplica("n1")
    replica.show(checks, [entry(1)], 0)
    replica.replicas_base = 1, 1
    replica.show(checks, [entry(1)], 1)
    with pytest.raises(Violation, match="committed logs are equal"):
        FakeReplica("n2").show(checks, [entry(1, b"x")], 1)


def test_a_decreasing_commit_index_is_detected(checks: Checks) -> None:
    replica = FakeReplica("n1")
    replica.show(checks, [entry(1)], 1)
    with pytest.raises(Violation, match="commit index and epoch are monotonic"):
        replica.show(checks, [entry(1)], 0)


def test_a_replica_that_was_deleted_may_return_empty(checks: Checks) -> None:
    replica = FakeReplica("n1")
    replica.show(checks, [entry(1)], 1)
    replica.replicas.clear()
    checks.on_turn(replica.host, [object()])
    assert checks.counts["replicas_deleted"] == 1
    replica.show(checks, [], 0)


def test_a_decreasing_epoch_is_detected(checks: Checks) -> None:
    replica = FakeReplica("n1")
    replica.show(checks, [entry(1)], 1, epoch=2)
    with pytest.raises(Violation, match="commit index and epoch are monotonic"):
        replica.show(checks, [entry(1)], 1, epoch=1)


def test_the_loss_of_a_committed_entry_is_detected(checks: Checks) -> None:
    replica = FakeReplica("n1")
    replica.show(checks, [entry(1), entry(1)], 2)
    with pytest.raises(Violation, match="commit is final"):
        replica.show(checks, [entry(1)], 2)


def test_truncations_are_counted(checks: Checks) -> None:
    replica = FakeReplica("n1")
    replica.show(checks, [entry(1), entry(1)], 1)
    replica.show(checks, [entry(1)], 1, epoch=2)
    assert checks.counts["truncations"] == 1
    replica.show(checks, [entry(1), entry(2)], 1, epoch=2)
    replica.show(checks, [entry(1), entry(3)], 1, epoch=3)
    assert checks.counts["truncations"] == 2


def test_two_leaders_in_one_epoch_are_detected(checks: Checks) -> None:
    FakeReplica("n1").show(checks, [entry(1)], 0, leads=True)
    FakeReplica("n2").show(checks, [entry(1)], 0, epoch=2, leads=True)
    with pytest.raises(Violation, match="one leader per epoch"):
        FakeReplica("n3").show(checks, [entry(1)], 0, epoch=2, leads=True)


def test_a_new_leader_without_a_committed_entry_is_detected(checks: Checks) -> None:
    FakeReplica("n1").show(checks, [entry(1), entry(1)], 2, leads=True)
    with pytest.raises(Violation, match="n2 leads without entry 2"):
        FakeReplica("n2").show(checks, [entry(1)], 1, epoch=2, leads=True)


def test_a_leader_without_an_entry_committed_later_is_detected(checks: Checks) -> None:
    old, new = FakeReplica("n1"), FakeReplica("n2")
    old.show(checks, [entry(1), entry(1)], 1, leads=True)
    new.show(checks, [entry(1)], 1, epoch=2, leads=True)
    with pytest.raises(Violation, match="n2 leads without entry 2"):
        old.show(checks, [entry(1), entry(1)], 2, leads=True)


def test_an_in_sync_replica_without_a_committed_entry_is_detected_by_the_audit(checks: Checks) -> None:
    one, two = FakeReplica("n1"), FakeReplica("n2")
    one.show(checks, [entry(1), entry(1)], 2, leads=True)
    two.show(checks, [entry(1)], 1)
    row = PartitionRow("n1", 1, 1, ("n1", "n2"), (Incarnation("n1", 1),))
    hosts = [one.host, two.host]
    checks.replicas.audit(hosts, table(1, partitions=[row]))
    with pytest.raises(Violation, match="n2 is in sync or eligible without entry 2"):
        checks.replicas.audit(hosts, table(2, partitions=[row._replace(eligible=(Incarnation("n2", 1),))]))


def test_the_audit_ignores_restarted_replicas(checks: Checks) -> None:
    one = FakeReplica("n1")
    one.show(checks, [entry(1)], 1, leads=True)
    row = PartitionRow("n1", 1, 1, ("n1",), (Incarnation("n1", 2),))
    one.logs[0] = []
    checks.replicas.audit([one.host], table(1, partitions=[row]))


def test_different_final_states_are_detected(checks: Checks) -> None:
    one, two = FakeReplica("n1"), FakeReplica("n2")
    for replica in (one, two):
        replica.show(checks, [entry(1)], 1)
    row = PartitionRow("n1", 1, 1, ("n1", "n2"), (Incarnation("n1", 1), Incarnation("n2", 1)))
    hosts, newest = [one.host, two.host], table(1, partitions=[row])
    assert not checks.replicas.differences(hosts, newest)
    two.digests[0] = b"other"
    with pytest.raises(Violation, match="equal logs, equal states"):
        checks.replicas.differences(hosts, newest)


def test_lagging_replicas_and_incomplete_in_sync_sets_are_reported(checks: Checks) -> None:
    one, two = FakeReplica("n1"), FakeReplica("n2")
    one.show(checks, [entry(1), entry(1)], 2)
    two.show(checks, [entry(1), entry(1)], 1)
    row = PartitionRow("n1", 1, 1, ("n1", "n2"), (Incarnation("n1", 1), Incarnation("n2", 1)))
    assert "at different entries" in checks.replicas.differences([one.host, two.host], table(1, partitions=[row]))[0]
    nodes = [node_row("n1"), node_row("n2")]
    assert not checks.replicas.unmet_conditions(table(1, nodes, [row]))
    for changed, text in (
        (row._replace(in_sync=row.in_sync[:1]), "not all replicas"),
        (row._replace(leader=None), "has no leader"),
        (row._replace(removing=("n2",)), "is being reassigned"),
        (row._replace(replicas=("n1",)), "expected 2 of"),
    ):
        assert text in checks.replicas.unmet_conditions(table(1, nodes, [changed]))[-1]
    assert checks.replicas.unmet_conditions(table(1, partitions=[row])) == ["no replicas on ['n3']"]


def test_a_lost_partition_is_not_checked(checks: Checks) -> None:
    lost: list[int] = []
    checks.replicas.on_lost = lost.append
    row = partition_row("n1")
    before, after = table(1, partitions=[row]), table(2, partitions=[row._replace(leader=None, in_sync=())])
    FakeReplica("n1").show(checks, [entry(1)], 1)
    checks.replicas.on_table(before, after)
    assert lost == [0]
    assert checks.counts["partitions_lost"] == 1
    FakeReplica("n2").show(checks, [entry(1, b"x")], 1)
    assert not checks.replicas.unmet_conditions(after)


@pytest.mark.parametrize("commits_again", [False, True])
def test_a_displaced_replica_is_awaited_unless_its_partition_could_commit_without_it(
    checks: Checks, commits_again: bool
) -> None:
    lost: list[int] = []
    one, two, three = (Incarnation(name, 1) for name in ("n1", "n2", "n3"))
    checks.replicas.on_lost = lost.append
    checks.replicas.may_return = lambda row: one in row.eligible
    row = PartitionRow("n3", 1, 1, ("n1", "n2", "n3"), (three,))
    rows = [row._replace(eligible=(one,)), row]
    rows += [row._replace(in_sync=(two, three))] if commits_again else []
    rows += [row._replace(leader=None, in_sync=())]
    for before, after in pairwise(table(version, partitions=[row]) for version, row in enumerate(rows, 1)):
        checks.replicas.on_table(before, after)
    assert (lost, checks.replicas.awaited) == (([0], set()) if commits_again else ([], {0}))
