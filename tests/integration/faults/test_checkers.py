"""The checks of the fault tests detect lost writes, unhealthy clusters, unexplained gaps and growth."""

import time
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest

from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo
from gimmal.errors import NotEnoughReplicas, OperationTimeout
from gimmal.testing import ConsistencyViolation
from gimmal.types import NodeStatus
from tests.integration.faults import scripts, test_key_faults
from tests.integration.faults.budget import unhealthy_reason
from tests.integration.faults.curves import Curve
from tests.integration.faults.gaps import Gaps
from tests.integration.faults.nemesis import Nemesis
from tests.integration.faults.plan import Kind
from tests.integration.faults.record import Record
from tests.integration.faults.stalls import FaultInterval, Placement, unexplained_s

NAMES = ("n1", "n2", "n3", "n4", "n5")
WELL: NodeStatus = {"incarnation": 1, "table_version": 1, "has_lease": 1}
STATUSES = dict.fromkeys(NAMES, WELL)
NOT_DONE = NotEnoughReplicas("refused")
UNKNOWN = OperationTimeout("timeout", maybe_applied=True)


# --- the health of the cluster


def node(name: str, *, role: str = "", led: int = 0) -> NodeInfo:
    return NodeInfo(name, {}, "alive", 1, role, "", 1, led, 0)


def cluster_of_five(*in_sync: tuple[str, ...]) -> Cluster:
    nodes = tuple(node(name, role="voter") for name in NAMES)
    partitions = tuple(PartitionInfo(names[0], names, names) for names in in_sync)
    return Cluster("", 1, NAMES, nodes, partitions)


def test_a_late_recovery_is_noted_once_and_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    healthy, loading = cluster_of_five(("n1", "n2", "n3")), (None, "n1 is loading")
    nemesis = Nemesis(mock.Mock(names=NAMES, pids=dict.fromkeys(NAMES, 1)), 1, print)
    monkeypatch.setattr("tests.integration.faults.nemesis.HEALTHY_WITHIN_S", 0.0)
    monkeypatch.setattr(nemesis, "_read_state", mock.Mock(side_effect=[loading, loading, (healthy, "")]))
    assert nemesis.wait_until_healthy() is healthy
    assert nemesis.late_recoveries == ["not recovered 0 s after the last fault: n1 is loading"]


def test_a_cluster_is_healthy_when_all_replicas_are_in_sync() -> None:
    seen = cluster_of_five(("n1", "n2", "n3"))
    assert unhealthy_reason(seen, STATUSES) == ""
    assert "n2 runs as incarnation 9" in unhealthy_reason(seen, STATUSES | {"n2": {**WELL, "incarnation": 9}})
    assert "n5 runs as incarnation None" in unhealthy_reason(seen, dict.fromkeys(NAMES[:4], WELL))
    assert "1 partitions" in unhealthy_reason(cluster_of_five(("n1", "n2", "n3"), ("n1", "n2")), STATUSES)
    fenced = replace(seen, nodes=(replace(seen.nodes[0], state="fenced"), *seen.nodes[1:]))
    assert unhealthy_reason(fenced, STATUSES) == "n1 is fenced"
    without = replace(seen, nodes=(node("n1"), *seen.nodes[1:]))
    assert unhealthy_reason(without, STATUSES) == "the meta group has 4 voters"


def test_the_old_table_of_a_node_that_was_cut_off_does_not_show_health() -> None:
    seen = cluster_of_five(("n1", "n2", "n3"))
    assert "version 2" in unhealthy_reason(seen, STATUSES | {"n2": {**WELL, "table_version": 2}})
    assert "no lease" in unhealthy_reason(seen, STATUSES | {"n1": {**WELL, "has_lease": 0}})


# --- client scripts


def run_script(script: scripts.Script, *outcomes: Any) -> list[scripts.Step]:
    """Return the steps of a script that receives these outcomes."""
    steps = [next(script)]
    steps += [script.send(outcome) for outcome in outcomes]
    return steps


def test_a_lost_increment_is_detected() -> None:
    record = Record(4)
    steps = run_script(scripts.counter("c", 1, record, 0.0), NOT_DONE, UNKNOWN)
    unknown = steps[1].arguments[1]
    run_script(scripts.counter("c", 1, record, 0.0), 1)
    record.counters["c"].check(1).raise_if_wrong()
    record.counters["c"].check(1 + unknown).raise_if_wrong()
    with pytest.raises(ConsistencyViolation, match="lost"):
        record.counters["c"].check(0).raise_if_wrong()
    assert record.errors == {"NotEnoughReplicas": 1, "OperationTimeout(maybe_applied=True)": 1}


def test_a_set_is_retried_until_its_outcome_is_known() -> None:
    record = Record(4)
    steps = run_script(scripts.elements("e", record, 0.0), UNKNOWN, NOT_DONE, False, NOT_DONE, True)
    assert [step.arguments[0] for step in steps] == ["e1", "e1", "e1", "e2", "e3", "e4"]
    assert record.violations == []
    record.elements.check(["e1", "e3"]).raise_if_wrong()
    with pytest.raises(ConsistencyViolation, match="refused"):
        record.elements.check(["e1", "e2", "e3"]).raise_if_wrong()
    with pytest.raises(ConsistencyViolation, match="missing"):
        record.elements.check(["e1"]).raise_if_wrong()


def test_a_key_that_exists_before_its_set_is_detected() -> None:
    record = Record(4)
    run_script(scripts.elements("e", record, 0.0), False)
    assert record.violations == ["set e1 nx returned False, and no other client sets the key"]


# --- the gaps


@pytest.mark.parametrize(
    ("intervals", "waited_s"),
    [
        ([], 10.0),
        ([FaultInterval(Kind.PAUSE, ("n1",), 2.0, 8.0)], 6.0),
        ([FaultInterval(Kind.CUT, ("n4", "n5"), -1.0, 11.0)], 10.0),
        ([FaultInterval(Kind.CUT, ("n1", "n2"), -1.0, 11.0)], 0.0),
        ([FaultInterval(Kind.CUT_ONE_WAY, ("n3", "n4", "n5"), -1.0, 7.0)], 3.0),
        ([FaultInterval(Kind.PAUSE, ("n1",), 0.0, 9.0), FaultInterval(Kind.ISOLATE, ("n2",), 1.0, 10.0)], 1.0),
        ([FaultInterval(Kind.KILL_TWO, ("n4", "n5"), 0.0, 10.0)], 10.0),
        ([FaultInterval(Kind.KILL_TWO, ("n4", "n5"), 0.0, 10.0), FaultInterval(Kind.PAUSE, ("n3",), 0.0, 6.0)], 4.0),
    ],
)
def test_the_unexplained_part_of_a_gap_is_measured(intervals: list[FaultInterval], waited_s: float) -> None:
    assert unexplained_s(0.0, 10.0, intervals, NAMES, ("n1", "n2", "n3")) == waited_s


def test_partitions_without_writes_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    record = Record(3)
    record.gaps.acknowledge(0, 9.0)
    record.gaps.acknowledge(1, 11.0)
    assert record.gaps.silent_since(10.0, 3) == [0, 2]
    assert record.gaps.silent_since(8.0, 2) == []
    monkeypatch.setattr(test_key_faults, "SETTLE_S", 0.0)
    monkeypatch.setattr(test_key_faults, "AVAILABLE_WITHIN_S", 0.2)
    assert "partitions [0, 1, 2]" in test_key_faults.unavailable_partitions(record, time.monotonic())[0]
    assert test_key_faults.unavailable_partitions(Record(0), time.monotonic()) == []


def test_unexplained_gaps_are_reported() -> None:
    gaps = Gaps()
    for at_s in (10.0, 15.0, 19.0):
        gaps.acknowledge(0, at_s)
    text = gaps.stalls([FaultInterval(Kind.KILL, ("n2",), 16.5, 18.0)], [Placement(0.0, [("n1", "n2", "n3")])], 0.0)
    assert text.startswith("1 gaps of more than 3.5 s")
    assert "5.00 s of 5.00 s from 10.0 s on, partition 0" in text


@pytest.mark.parametrize(("moved_at", "count"), [(5.0, 1), (30.0, 0)])
def test_a_gap_is_judged_by_the_replicas_of_its_time(moved_at: float, count: int) -> None:
    gaps = Gaps()
    for at_s in (10.0, 16.0):
        gaps.acknowledge(0, at_s)
    placements = [Placement(0.0, [("n1", "n2", "n3")]), Placement(moved_at, [("n3", "n4", "n5")])]
    text = gaps.stalls([FaultInterval(Kind.KILL_TWO, ("n1", "n2"), 10.0, 15.0)], placements, 0.0)
    assert text.startswith(f"{count} gaps")


def test_a_curve_that_keeps_rising_has_grown_but_not_one_that_fills_or_has_a_peak() -> None:
    def has_grown(samples: list[float]) -> bool:
        return Curve("memory", "MiB", allowance=3, samples=samples).has_grown()

    assert has_grown([40 + 0.1 * second for second in range(100)])
    assert not has_grown([40 + min(second, 25) for second in range(100)])
    assert not has_grown([90 if second == 90 else 40 for second in range(100)])


def test_a_latency_has_grown_only_if_the_machine_has_not_slowed_down_as_much() -> None:
    steady, slower, faster = (Curve("latency", "ms", samples=[9, 9, last, last]) for last in (9, 27, 3))
    assert slower.is_slower(reference=steady)
    assert not slower.is_slower(reference=slower)
    assert not steady.is_slower(reference=faster)
