"""The options of `gimmal bench`, and the way from single calls to its report."""

import math
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from gimmal.bench.plan import Plan
from gimmal.bench.report import TextReport
from gimmal.bench.samples import Histogram, Meter, Sample
from gimmal.bench.timeline import Timeline
from gimmal.bench.verdict import Verdict
from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo
from gimmal.errors import InvalidArgument

A, B = (NodeInfo(name, {}, "alive", 1, "", "", 1, 1, 1) for name in "ab")


def cluster(leaders: str, *nodes: NodeInfo) -> Cluster:
    return Cluster("id", 1, (), nodes, tuple(PartitionInfo(name, (name,), (name,)) for name in leaders))


@pytest.mark.parametrize(
    "options",
    [
        {"workload": "queue", "reads": 0.5},
        {"reads": 90},
        {"rate": 0},
        {"rate": math.nan},
        {"size": 0},
        {"size": 2**21},
        {"processes": 3, "concurrency": 2},
    ],
)
def test_an_option_that_cannot_be_honoured_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        Plan("", **options)


def test_percentiles_are_those_of_all_calls_together() -> None:
    fast, slow = Histogram(), Histogram()
    assert fast.percentile_ms(50) is None
    for ms in range(1, 1_001):
        (fast if ms < 900 else slow).add(ms / 1000)
    fast.merge(slow)
    assert [fast.percentile_ms(percent) for percent in (50, 99, 100)] == pytest.approx([500, 990, 1000], rel=0.01)


@pytest.mark.parametrize("rate", [256, 2**40])
def test_a_stall_that_lasts_until_the_end_shows_in_the_latencies(rate: int) -> None:
    meter = Meter(Counter())
    meter.record_overdue(2.0, 1 / rate)
    assert meter.sample.skipped == 2 * rate
    assert meter.sample.latencies.percentile_ms(50) == pytest.approx(1_000, rel=0.03)


def test_an_outage_lasts_until_its_own_partition_serves_again() -> None:
    meter = Meter(Counter())
    meter.record(0, 0, 0, 5, "NoRoute")
    meter.record(1, 5, 5, 6)
    assert meter.take(0).outage_s == 5
    meter.record(0, 6, 6, 7)
    meter.record(0, 8, 8, 9)
    assert meter.take(0).outage_s == 7


@pytest.mark.parametrize(
    ("nodes", "event", "serving"),
    [
        ([], "b has left", 1),
        ([replace(B, state="fenced")], "b has failed or stopped", 1),
        ([replace(B, state="unreachable")], "b cannot be reached from here", 2),
        ([replace(B, incarnation=2)], "b has restarted", 2),
        ([replace(B, weight=0)], "b is being drained", 2),
        ([replace(B, weight=0, partitions_held=0)], "b is drained", 1),
    ],
)
def test_a_change_of_a_node_is_reported_once(nodes: list[NodeInfo], event: str, serving: int) -> None:
    timeline = Timeline(cluster("aa", A, B))
    first, second = (timeline.add(Sample(), at_s, cluster("aa", A, *nodes)) for at_s in (1, 2))
    assert (first.events, second.events, second.phase.nodes) == ([event], [], serving)


def test_the_report_compares_the_steady_seconds_of_each_size() -> None:
    one, two, lines = cluster("aa", A), cluster("ab", A, B), list[str]()
    timeline, report = Timeline(one), TextReport(Plan(""), lines.append)
    report.begin(one, {"a": "", "b": "its port is closed"})
    for at_s, (state, calls) in enumerate([(one, 25), (None, 0), *[(two, 5)] * 4, (two, 250_000)], 1):
        sample = Sample(Counter({0: 3 * calls, 1: calls}), busy=float(calls > 100))
        report.second(timeline.add(sample, at_s, state))
    timeline.end(Sample(Counter({0: 64}), skipped=7, direct_reads=9))
    report.summary(timeline)
    report.verdict(Verdict(doubt="a long reason " * 9, has_leftovers=True))
    text = " ".join(" ".join(lines).split())
    assert max(map(len, lines)) < 80
    assert [line.removeprefix("   -- ") for line in lines if line.startswith("   -- ")] == [
        *("no node replies", "the cluster replies again", "b has joined"),
        *("replicas are moving", "replicas have stopped moving"),
    ]
    assert "2, changing 4 20 - - - 0 2 1 1,000,000 " in text
    assert "a=75% b=25%" in text
    assert "bottleneck for 1 of 7 s" in text
    assert "never made: 7." in text
    assert "to a are direct Ports: reads from here to b are not direct, and so slower: its port is closed" in text
    assert "Direct reads: 9." in text


def summary_of(timeline: Timeline) -> str:
    lines: list[str] = []
    TextReport(Plan(""), lines.append).summary(timeline)
    return " ".join(" ".join(lines).split())


def test_two_sets_of_nodes_are_not_added_up() -> None:
    first, second = cluster("ab", A, B), cluster("ac", A, replace(B, name="c"))
    timeline = Timeline(first)
    for at_s, state in enumerate([first] * 3 + [second] * 9, 1):
        timeline.add(Sample(Counter({0: 10, 1: 10})), at_s, state)
    assert "among 2: a=50% b=50% Share of calls among 2/2: a=50% c=50%" in summary_of(timeline)


def test_the_longest_call_is_shown_apart_from_the_wait_of_those_behind_it() -> None:
    meter, timeline = Meter(Counter()), Timeline(cluster("a", A))
    for number in range(10):  # each is due after 0.1 s, and takes 0.5 s
        meter.record(0, number / 10, number / 2, (number + 1) / 2)
    timeline.end(meter.take(0))
    assert "Longest call: 0.50 s Calls that queued behind slow ones ended up to 4.1" in summary_of(timeline)


@pytest.mark.parametrize(
    ("later", "error", "is_outage"),
    [
        (B, "", False),
        (replace(B, weight=0), "", False),
        (B, "OperationTimeout", True),
        (replace(B, state="fenced"), "", True),
        (replace(B, incarnation=2), "", True),
        (None, "", True),
    ],
)
def test_a_slow_call_is_time_without_service_only_after_a_failure(
    later: NodeInfo | None, error: str, *, is_outage: bool
) -> None:
    meter, timeline = Meter(Counter()), Timeline(cluster("ab", A, B))
    meter.record(0, 0.0, 0.0, 0.5, error)
    timeline.add(meter.take(0), 1, None if later is None else cluster("ab", A, later))
    text = summary_of(timeline)
    assert "Longest call: 0.50 s" in text
    assert "queued" not in text
    assert ("without service: 0.50 s" in text) == is_outage
