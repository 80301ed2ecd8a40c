"""The output of `gimmal bench`, as text of 80 columns or as JSON. It only adds lines, so a pipe gets the same."""

import math
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, Protocol

from gimmal.admin.read_ports import described
from gimmal.bench.plan import Plan, Workload
from gimmal.bench.timeline import Period, Phase, Second, Timeline
from gimmal.bench.verdict import Finding, Verdict
from gimmal.client.cluster_info import Cluster

_WIDTH: Final = 79
_BAR_WIDTH: Final = 28  # the rows leave room for the ^C that a terminal prints
_SECOND_ROW: Final = "{:>5} {:>5} {:>9}  {:<28} {:>8} {:>8} {:>7}"
_PHASE_ROW: Final = "{:<15} {:>7} {:>10} {:>9} {:>9} {:>9} {:>9}"

# A latency above the longest call is worth a remark only if the histogram and asyncio's timers do not explain it.
_QUEUED_FACTOR: Final = 1.1
_TIMER_DELAY_S: Final = 0.01

_CHECKED: Final[Mapping[Workload, tuple[str, tuple[Finding, ...]]]] = {
    "keys": ("Writes", (Finding.LOST, Finding.DOUBLED, Finding.STALE)),
    "queue": ("Messages", (Finding.LOST, Finding.DOUBLED, Finding.REDELIVERED)),
    "pubsub": ("Publications", (Finding.OUT_OF_ORDER, Finding.MISSING, Finding.IN_GAPS)),
}


class Report(Protocol):
    """Shows a run. The methods are called in this order."""

    def begin(self, cluster: Cluster, read_problems: Mapping[str, str]) -> None: ...
    def second(self, second: Second) -> None: ...
    def summary(self, timeline: Timeline) -> None: ...
    def verdict(self, verdict: Verdict) -> None: ...


class TextReport:
    """The report for people."""

    def __init__(self, plan: Plan, print_line: Callable[[str], None]) -> None:
        self._plan, self._print = plan, print_line
        self._full_bar = 0.0  # the rate that fills the bar
        self._may_read_directly = False

    def begin(self, cluster: Cluster, read_problems: Mapping[str, str]) -> None:
        plan = self._plan
        pace = "as fast as possible" if plan.rate is None else f"{plan.rate:,g} calls/s"
        self._say(f"Calls:   {_calls_of(plan)}")
        self._say(f"Load:    concurrency {plan.concurrency}, processes {plan.processes}, {pace}")
        self._say(f"Cluster: partitions {len(cluster.partitions)}, replicas {cluster.replication_factor}")
        for line in described(read_problems):
            self._say(f"Ports:   {line}")
        self._may_read_directly = "" in read_problems.values()
        self._say(f"Prefix:  {plan.prefix}")
        self._print("")
        self._print(_SECOND_ROW.format("s", "nodes", "calls/s", "", "p50 ms", "p99 ms", "errors"))

    def second(self, second: Second) -> None:
        number, phase, period, events = second
        for event in events:
            self._say(f"   -- {event}")
        if period.rate > self._full_bar:
            if self._full_bar:
                self._say(f"      (from here on, a full bar is {2 * period.rate:,.0f} calls/s)")
            self._full_bar = (2 if self._full_bar else 3) * period.rate  # leaves room for a cluster that grows
        bar = "#" * max(1, round(_BAR_WIDTH * period.rate / self._full_bar)) if period.rate else ""
        cells = f"{period.rate:,.0f}", bar, *_latencies(period, 50, 99), f"{period.errors:,}"
        self._print(_SECOND_ROW.format(number, phase.nodes, *cells))

    def summary(self, timeline: Timeline) -> None:
        titles = _titles(timeline.phases)
        rows = {titles[phase.names] + ", changing" * phase.is_changing: one for phase, one in timeline.phases.items()}
        self._print("")
        self._print(_PHASE_ROW.format("nodes", "seconds", "calls/s", "p50 ms", "p99 ms", "max ms", "errors"))
        for title, period in (rows | {"whole run": timeline.total} if len(rows) > 1 else rows).items():
            cells = f"{period.seconds:,.0f}", f"{period.rate:,.0f}", *_latencies(period, 50, 99, 100)
            self._print(_PHASE_ROW.format(title, *cells, f"{period.errors:,}"))
        self._print("")
        for remark in _remarks(timeline, titles):
            self._say(remark)
        if self._may_read_directly:
            self._say(
                f"Direct reads: {timeline.calls.direct_reads:,}. The callers of a process send their reads in batches "
                "instead while several of them wait."
            )
        self._print("")
        self._say("Checking and removing the data ...")

    def verdict(self, verdict: Verdict) -> None:
        subject, _ = _CHECKED[self._plan.workload]
        self._print(f"{subject}:")
        for finding, number in _counts(verdict, self._plan).items():
            self._print(f"{number:>12,} {finding.value}")
        if verdict.has_leftovers:
            self._say(about_leftovers(self._plan))
        if verdict.doubt:
            self._say(f"NOT FULLY CHECKED: {verdict.doubt.rstrip('.')}.")
        if verdict.result == "violated":
            self._say("VIOLATED: the data does not match what the cluster has confirmed.")
        elif verdict.result == "ok":
            self._say("OK: the data matches all that the cluster has confirmed.")

    def _say(self, text: str) -> None:
        for line in textwrap.wrap(text, _WIDTH, subsequent_indent="  ", break_on_hyphens=False):
            self._print(line)


class JsonReport:
    """The report for programs: an object for each call, with its kind in `type`."""

    def __init__(self, plan: Plan, print_object: Callable[[Mapping[str, object]], None]) -> None:
        self._plan, self._print = plan, print_object

    def begin(self, cluster: Cluster, read_problems: Mapping[str, str]) -> None:
        plan = self._plan
        self._print(
            {"type": "start", "workload": plan.workload, "calls": _calls_of(plan), "prefix": plan.prefix}
            | {"concurrency": plan.concurrency, "processes": plan.processes, "rate": plan.rate}
            | {"partitions": len(cluster.partitions), "replicas": cluster.replication_factor}
            | {"read_problems": dict(read_problems)}
        )

    def second(self, second: Second) -> None:
        number, phase, period, events = second
        self._print({"type": "second", "second": number, **_phase_fields(phase), **_fields(period), "events": events})

    def summary(self, timeline: Timeline) -> None:
        self._print(
            {
                "type": "summary",
                **_fields(timeline.total),
                "phases": [_phase_fields(phase) | _fields(period) for phase, period in timeline.phases.items()],
                "errors_by_name": dict(timeline.calls.errors),
                "longest_outage_s": round(timeline.calls.outage_s, 3),
                "saturated_s": round(timeline.saturated_s, 3),
                "skipped_calls": timeline.calls.skipped,
                "direct_reads": timeline.calls.direct_reads,
            }
        )

    def verdict(self, verdict: Verdict) -> None:
        counts = {finding.name.lower(): number for finding, number in _counts(verdict, self._plan).items()}
        problems = {"doubt": verdict.doubt or None, "has_leftovers": verdict.has_leftovers}
        self._print({"type": "verdict", "result": verdict.result, **counts, **problems})


def about_leftovers(plan: Plan) -> str:
    """Return what to tell the user if the data of a run may not have been removed."""
    return f"Data with the prefix {plan.prefix} may be left. To remove it: docs/reference/bench.md#beside-real-data"


def _calls_of(plan: Plan) -> str:
    size = f"{plan.value_bytes:,} bytes"
    if plan.workload == "queue":
        return f"produce of {size}; consume and ack in batches of {plan.depth // 2}"
    if plan.workload == "pubsub":
        return f"publish of {size}, to one subscriber"
    write = "incr" if plan.size is None else f"set of {size}"
    if plan.size is not None and plan.read_share < 0.5:
        write += " (includes a read, unless a get has fetched the version)"
    reads = 100 * plan.read_share
    return f"{reads:g} % get, {100 - reads:g} % {write}, on {plan.concurrency * plan.depth:,} keys"


def _titles(phases: Iterable[Phase]) -> dict[tuple[str, ...], str]:
    """Return a title for each set of nodes: their number, and for further sets of the same size also 5/2, 5/3 ..."""
    titles: dict[tuple[str, ...], str] = {}
    for phase in phases:
        earlier = sum(len(names) == phase.nodes for names in titles)
        titles.setdefault(phase.names, f"{phase.nodes}/{earlier + 1}" if earlier else str(phase.nodes))
    return titles


def _remarks(timeline: Timeline, titles: Mapping[tuple[str, ...], str]) -> Iterator[str]:
    steady = {f" among {titles[one.names]}": period for one, period in timeline.phases.items() if not one.is_changing}
    for which, period in (steady or {"": timeline.total}).items():
        if shares := [f"{name}={calls / period.calls:.0%}" for name, calls in sorted(period.calls_by_node.items())]:
            yield f"Share of calls{which}: {' '.join(shares)}"
    longest_s, latency_s = timeline.total.longest_call_s, (timeline.total.latencies.percentile_ms(100) or 0) / 1000
    yield f"Longest call: {_rounded_up(longest_s)} s"
    if latency_s > _QUEUED_FACTOR * longest_s + _TIMER_DELAY_S:
        yield f"Calls that queued behind slow ones ended up to {_rounded_up(latency_s)} s after their planned start."
    if timeline.has_seen_failure:
        yield f"Longest time without service: {_rounded_up(timeline.calls.outage_s)} s"
    if timeline.calls.errors:
        yield "Errors: " + ", ".join(f"{number:,} {name}" for name, number in timeline.calls.errors.most_common())
    if timeline.calls.skipped:
        yield f"The load fell behind --rate. Overdue calls that were never made: {timeline.calls.skipped:,}."
    if timeline.saturated_s:
        yield (
            f"The bench itself was the bottleneck for {timeline.saturated_s:.0f} of {timeline.total.seconds:.0f} s. "
            "Raise --processes if this machine has idle cores, or else run it on more machines."
        )


def _rounded_up(seconds: float) -> str:
    return f"{math.ceil(100 * seconds) / 100:.2f}"


def _counts(verdict: Verdict, plan: Plan) -> dict[Finding, int]:
    """Return all that the workload is checked for, also where nothing was found."""
    _, checked = _CHECKED[plan.workload]
    return dict.fromkeys((Finding.CONFIRMED, Finding.UNKNOWN, *checked), 0) | dict(+verdict.findings)


def _latencies(period: Period, *percents: float) -> list[str]:
    return ["-" if ms is None else f"{ms:,.{int(ms < 100)}f}" for ms in map(period.latencies.percentile_ms, percents)]


def _phase_fields(phase: Phase) -> dict[str, object]:
    return {"nodes": phase.nodes, "names": list(phase.names), "is_changing": phase.is_changing}


def _fields(period: Period) -> dict[str, object]:
    return {
        "seconds": round(period.seconds, 3),
        "calls": period.calls,
        "rate": round(period.rate, 1),
        "p50_ms": period.latencies.percentile_ms(50),
        "p99_ms": period.latencies.percentile_ms(99),
        "max_ms": period.latencies.percentile_ms(100),
        "longest_call_ms": round(1000 * period.longest_call_s, 3),
        "errors": period.errors,
        "calls_by_node": dict(period.calls_by_node),
    }
