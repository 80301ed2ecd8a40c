"""The harness of the benchmarks, with systems that have no servers."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks import security, storage
from benchmarks.channels import rows as channels
from benchmarks.harness.command import main
from benchmarks.harness.metrics import LATENCY, RATE, TIME, Metric, Round
from benchmarks.harness.report import suite_report
from benchmarks.harness.rounds import Runner
from benchmarks.harness.rows import Load, Row, Session, Suite, System, Target, WrongReplyError
from benchmarks.keys import rows as keys
from benchmarks.queues import rows as queues
from benchmarks.servers import Servers, find_program

events: list[str] = []


@dataclass(frozen=True)
class Nothing:
    name: str

    def start(self, stack: ExitStack) -> Servers:
        if self.name == "absent":
            find_program("absent-server")
        events.append(f"start {self.name}")
        stack.callback(events.append, f"stop {self.name}")
        return Servers([])


class Note(Load):
    async def open(self, session: Session) -> None:
        self.name = await session.connect()

    async def prepare(self, seconds: float) -> None:
        pass

    async def run(self, seconds: float) -> int:
        events.append(self.name)
        if self.name == "wrong":
            raise WrongReplyError("a key", 1, 2)
        return 1


async def name_of(session: Session) -> str:
    return session.system.name


def row_of(*names: str) -> Row:
    return Row("-".join(names), "title", Note(), [System(name, Nothing(name), name_of) for name in names])


def report(target: Target, metric: Metric, **operations: list[int]) -> str:
    row = row_of("gimmal", "redis")._replace(targets=[target], metrics=[metric])
    results = {name: [Round(count, 1.0, 0.5, [0.1, 0.2]) for count in counts] for name, counts in operations.items()}
    return suite_report(Suite("suite", [row], ""), {row.name: results})


@pytest.fixture(autouse=True)
def _restore(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    events.clear()
    monkeypatch.setattr("gc.freeze", lambda: None)
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


def test_each_round_starts_with_the_next_system() -> None:
    with closing(Runner(3, 1.0)) as runner:
        runner.measure(row_of("a", "b", "c"))
    assert "".join(events[3:-3]) == "abcbcacab"


def test_servers_run_as_long_as_rows_need_them() -> None:
    with closing(Runner(1, 1.0)) as runner:
        runner.measure(row_of("a", "b"))
        runner.measure(row_of("b", "c"))
        assert [event for event in events if " " in event] == ["start a", "start b", "stop a", "start c"]
    assert sorted(events[-2:]) == ["stop b", "stop c"]


def test_a_wrong_reply_fails_its_row_and_the_run(tmp_path: Path) -> None:
    rows = [row_of("gimmal", "wrong")._replace(targets=[Target(0.0, "wrong")]), row_of("gimmal", "absent")]
    assert main([Suite("suite", rows, "")], arguments=["--rounds=1", f"--output={tmp_path}/run"]) == 1
    text = (tmp_path / "run.md").read_text()
    assert "**FAILED**: gimmal-wrong" in text
    assert "| not measured |" in text
    assert "**not installed**: absent-server" in text
    assert list(json.loads((tmp_path / "run.json").read_text())["results"]) == ["gimmal-absent"]


@pytest.mark.parametrize(
    ("metric", "gimmal", "redis", "cells"),
    [
        (RATE, [20, 20, 20], [10, 10, 10], "2.00 (2.00) | >= 2 x | met"),
        (RATE, [19, 19, 19], [10, 10, 10], "1.90 (1.90) | >= 2 x | **MISSED**"),
        (RATE, [10, 20, 30], [10, 5, 20], "2.00 (1.50) | >= 2 x | **MISSED**"),
        (RATE, [10, 12, 40], [5, 10, 20], "1.20 (2.00) | >= 2 x | **MISSED**"),
        (TIME, [10], [19], "1.90 (1.90) | <= 2 x | met"),
        (TIME, [10], [21], "2.10 (2.10) | <= 2 x | **MISSED**"),
    ],
)
def test_both_ratios_must_meet_a_target(metric: Metric, gimmal: list[int], redis: list[int], cells: str) -> None:
    assert report(Target(2, "redis"), metric, gimmal=gimmal, redis=redis).endswith(f"| {cells} |")


def test_a_target_can_limit_the_figure_itself() -> None:
    assert report(Target(900), TIME, gimmal=[1000]).endswith("| 1,000 us | <= 900 us | **MISSED** |")


def test_cpu_time_is_reported_for_client_and_servers_of_each_system() -> None:
    assert "| title | 50.0 / 30.0 | 5.0 / 3.0 |" in report(Target(1), RATE, gimmal=[10_000], redis=[100_000])


@pytest.mark.parametrize(("samples", "is_reported"), [(4_999, False), (5_000, True)])
def test_p999_needs_10000_samples_in_all_rounds(samples: int, is_reported: bool) -> None:
    row = row_of("gimmal")._replace(metrics=LATENCY)
    rounds = [Round(samples, 1.0, 0.0, [], range(samples))] * 2
    text = suite_report(Suite("suite", [row], ""), {row.name: {"gimmal": rounds}})
    assert "| title, p50 | 2.50 ms |" in text
    assert ("p99.9" in text) is is_reported


def test_rows_have_unique_names_and_targets_name_their_systems() -> None:
    rows = [row for module in (keys, queues, channels, storage, security) for row in module.SUITE.rows]
    assert len({row.name for row in rows}) == len(rows)
    for row in rows:
        labels = {system.label for system in row.systems}
        assert len(labels) == len(row.systems)
        assert all({target.subject, target.other or target.subject} <= labels for target in row.targets)
