"""Runs the trials of each fault. The exit status is 1 if gimmal lost a write, or did not recover in a trial."""

import argparse
import math
import signal
import sys
import traceback
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.failover import slow_node
from benchmarks.failover.clusters import Cluster, Fault, GimmalCluster, RedisNodes
from benchmarks.failover.trial import Trial, run_trial
from benchmarks.harness.record import RESULTS, facts, write_results
from benchmarks.harness.report import table_of, verdict
from gimmal.errors import GimmalError

LEGEND = """\
Each time is the longest pause between confirmed writes. Unless the column says otherwise, it is for the keys of the
failed node. An unknown write has ended with an error, and may or may not have been applied.

Targets are also missed if a write is lost, or if the cluster does not recover in a trial."""


class Scenario(NamedTuple):
    """A fault, and the targets for the time without writes."""

    title: str
    start: type[Cluster]
    fault: Fault
    is_meta: bool | None = None  # whether the failing node leads the meta group
    worst_max_s: float = math.inf
    median_max_s: float = math.inf


SCENARIOS = {
    "kill": Scenario("gimmal, kill -9", GimmalCluster, "kill", is_meta=False, worst_max_s=2.5, median_max_s=1.5),
    "meta-leader": Scenario("gimmal, kill -9 of the meta leader", GimmalCluster, "kill", is_meta=True, worst_max_s=3.5),
    "pause": Scenario("gimmal, SIGSTOP", GimmalCluster, "pause", worst_max_s=3.5),
    "isolate": Scenario("gimmal, cut off from the other nodes", GimmalCluster, "isolate", worst_max_s=3.5),
    "redis": Scenario("Redis Cluster, kill -9 of a master", RedisNodes, "kill"),
}
SLOW_NODE = "slow-node"


def run_scenario(scenario: Scenario, tries: int) -> list[Trial | None]:
    """Return the trials. If a cluster does not recover, its trial is None, and the next one gets a new cluster."""
    trials: list[Trial | None] = []
    while len(trials) < tries:
        with ExitStack() as stack:
            cluster = scenario.start(stack, scenario.fault)
            try:
                while len(trials) < tries:
                    trials.append(run_trial(cluster, scenario.fault, len(trials), hits_meta_leader=scenario.is_meta))
                    print(f"{scenario.title}, {len(trials)} of {tries}: {trials[-1]}", file=sys.stderr)
            except (TimeoutError, GimmalError):
                traceback.print_exc()
                trials.append(None)
    return trials


def is_sound(trials: Sequence[Trial | None]) -> bool:
    """Return whether the cluster recovered in all trials, and lost no write."""
    return all(trial is not None and not trial.lost for trial in trials)


def summarize(scenario: Scenario, trials: Sequence[Trial | None]) -> dict[str, object]:
    """Return the line of a scenario."""
    done = [trial for trial in trials if trial is not None]
    gaps = [trial.gap_s for trial in done] or [math.inf]
    limits = {"median": scenario.median_max_s, "worst": scenario.worst_max_s}
    target = ", ".join(f"{name} < {limit:g} s" for name, limit in limits.items() if limit < math.inf)
    is_met = is_sound(trials) and median(gaps) < scenario.median_max_s and max(gaps) < scenario.worst_max_s
    return {
        "fault": scenario.title,
        "recovered": f"{len(done)} of {len(trials)}",
        "median": f"{median(gaps):.2f} s",
        "worst": f"{max(gaps):.2f} s",
        "target": target or "-",
        "met?": verdict(is_met=is_met) if target else "-",
        "other keys: worst": f"{max((trial.others_gap_s for trial in done), default=math.inf):.2f} s",
        "node returns: worst": f"{max((trial.return_gap_s for trial in done), default=math.inf):.2f} s",
        **{name: f"{sum(getattr(trial, name) for trial in done):,}" for name in ("confirmed", "lost", "unknown")},
    }


def main() -> int:
    """Run the scenarios of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("--tries", type=int, default=30, help="faults of each kind (%(default)s)")
    parser.add_argument("--only", nargs="+", choices=[*SCENARIOS, SLOW_NODE], help="leave the other faults out")
    parser.add_argument("--output", type=Path, metavar="STEM", help="write STEM.md and STEM.json")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    head = facts()
    names = options.only or [*SCENARIOS, SLOW_NODE]
    results = {name: run_scenario(SCENARIOS[name], options.tries) for name in names if name in SCENARIOS}
    lines = [summarize(SCENARIOS[name], trials) for name, trials in results.items()]
    sections = ["## Failover", table_of(lines), LEGEND] if lines else []
    is_good = all(is_sound(trials) for name, trials in results.items() if name != "redis")
    raw: dict[str, object] = {
        name: [trial._asdict() if trial else None for trial in trials] for name, trials in results.items()
    }
    if SLOW_NODE in names:
        slow = slow_node.run_all()
        sections += ["## One slow node", table_of([result.line() for result in slow]), slow_node.LEGEND]
        raw[SLOW_NODE] = [result._asdict() for result in slow]
        is_good = is_good and all(result.is_sound for result in slow)
    stem = options.output or RESULTS / ("failover-partial" if options.only else "failover")
    write_results(stem, head, sections, raw)
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
