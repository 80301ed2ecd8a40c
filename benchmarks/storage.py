"""The storage rows of `python -m benchmarks`: gimmal in memory and on a disk, beside Redis and JetStream.

Each row is measured with three settings. The systems run side by side with all settings, and take turns, so the ratio
of disk to memory comes from one run, too. All files are in the directory for temporary files (`TMPDIR`).
"""

import argparse
import asyncio
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, NamedTuple

from nats.js.api import StorageType
from rich.console import Console

from benchmarks import queues_rows
from benchmarks.gimmal_cluster import open_gimmal
from benchmarks.machine import machine_facts
from benchmarks.queues import ROUND_S_MAX, open_systems, queue_facts
from benchmarks.queues_gimmal import open_gimmal_queues
from benchmarks.queues_jetstream import JetStream, open_jetstream
from benchmarks.queues_rounds import Announce as QueueAnnounce
from benchmarks.queues_rounds import QueueBench, QueueRound
from benchmarks.queues_rows import QueueRow
from benchmarks.redis_cluster import open_redis_cluster
from benchmarks.report import (
    NOTHING,
    Ratio,
    compare,
    figure_of,
    markdown_table,
    marked,
    met_of,
    ratio_text,
    rich_table,
    target_text,
    verdict_text,
)
from benchmarks.results import write_rounds
from benchmarks.rounds import Announce, Plan, Round, announcing, run_rows
from benchmarks.rows import Load, Row, Unit
from benchmarks.stores import open_as

SYNCS = 50


class Setting(NamedTuple):
    """When systems write to a disk, and which acknowledged writes are lost if all nodes or machines fail at once.

    `options` start each system in this way. A system without options has no such setting.
    """

    name: str
    lost_by_kill: str
    lost_by_power: str
    options: Mapping[str, Mapping[str, Any]]


SETTINGS = (
    Setting("memory", "all", "all", {"gimmal": {}, "redis": {}, "jetstream": {}}),
    Setting(
        "interval",
        "none; redis: last 2 s",
        "last 1 s; redis: 2 s, jetstream: 60 s",
        {
            "gimmal": {"data_dir": True, "fsync": "interval"},
            "redis": {"appendonly": "yes", "appendfsync": "everysec"},
            "jetstream": {"storage": StorageType.FILE},
        },
    ),
    Setting(
        "always",
        "none",
        "none",
        {"gimmal": {"data_dir": True, "fsync": "always"}, "redis": {"appendonly": "yes", "appendfsync": "always"}},
    ),
)
KEY_ROWS = (
    Row("stored-set-200", "asyncio SET, 200 tasks", Load.ASYNC_SET, tasks=200),
    Row("stored-set", "serial SET", Load.SET, Unit.US_PER_CALL),
    Row("stored-set-200-x3", "asyncio SET, 200 tasks, 3 copies", Load.ASYNC_SET, tasks=200, copies=3),
    Row("stored-set-x3", "serial SET, 3 copies", Load.SET, Unit.US_PER_CALL, copies=3),
)
QUEUE_ROWS = (
    QueueRow("stored-produce-200", "produce, 200 under way, 3 copies", queues_rows.Load.PRODUCE_WINDOW),
    QueueRow("stored-produce", "produce, serial, 3 copies", queues_rows.Load.PRODUCE, queues_rows.Unit.US_PER_MESSAGE),
)
KEY_ROW_BY_NAME = {row.name: row for row in KEY_ROWS}
STORAGE_ROW_BY_NAME: dict[str, Row | QueueRow] = {**KEY_ROW_BY_NAME, **{row.name: row for row in QUEUE_ROWS}}
TARGETS = {
    ("stored-set-200-x3", "interval"): 0.85,
    ("stored-set-200-x3", "always"): 0.75,
    ("stored-set-x3", "interval"): 0.95,
    ("stored-set-x3", "always"): 0.8,
}
"""Least speed on a disk that syncs in 0.3 ms, relative to memory."""
SYSTEMS = ("gimmal", "redis", "jetstream")
NOTE = (
    "Figures are medians: operations or messages per second, or us per call. Speeds are those of gimmal, relative to "
    "itself in memory and to the other system in the line; in brackets the median of the ratios of the single rounds."
)
COLUMNS = (
    "row",
    "storage",
    "lost by kill -9 of all",
    "lost by power loss of all",
    *SYSTEMS,
    "to memory",
    "target",
    "met?",
    "to redis or jetstream",
)

Figures = Mapping[str, Sequence[float]]
"""The figures of the rounds of one row, by system and setting, such as `gimmal-always`."""


@dataclass(frozen=True, slots=True)
class StorageLine:
    """One row with one setting; systems that did not run are missing from the medians."""

    row: Row | QueueRow
    setting: Setting
    medians: Mapping[str, float]
    to_memory: Ratio | None
    to_peer: Ratio | None


# -- measuring ----------------------------------------------------------------------------------------------


def openers_of(systems: Mapping[str, Callable[..., Any]], chosen: Sequence[str]) -> dict[str, Callable[..., Any]]:
    """Return what starts each of the chosen systems with each of its settings."""
    return {
        (name := f"{system}-{each.name}"): partial(open_as, name, partial(open_one, **each.options[system]))
        for system, open_one in systems.items()
        for each in SETTINGS
        if system in chosen and system in each.options
    }


@contextmanager
def open_streams(**options: Any) -> Iterator[JetStream]:
    """Start JetStream, with the client that waits for replies to its acknowledgements."""
    with open_jetstream(**options) as (jetstream, _):
        yield jetstream


def measure_keys(rows: Sequence[Row], chosen: Sequence[str], plan: Plan, announce: Announce) -> Iterator[Round]:
    """Run the rows about keys. With several copies gimmal runs alone: a master of Redis replies before its replicas."""
    gimmal = {"gimmal": open_gimmal}
    for copies, systems in ((1, {**gimmal, "redis": open_redis_cluster}), (3, gimmal)):
        openers = openers_of(systems, chosen).values()
        yield from run_rows([row for row in rows if row.copies == copies], openers, plan, announce)


def measure_queues(
    rows: Sequence[QueueRow], chosen: Sequence[str], plan: Plan, announce: QueueAnnounce, warn: Callable[[str], None]
) -> Iterator[QueueRound]:
    """Run the rows about queues."""
    openers = openers_of({"gimmal": open_gimmal_queues, "jetstream": open_streams}, chosen)
    with open_systems(openers if rows else {}, warn) as systems:
        bench = QueueBench(systems, replace(plan, round_s=min(plan.round_s, ROUND_S_MAX)), 0.0, announce, warn)
        for row in rows:
            yield from asyncio.run(bench.run_row(row))


def sync_ms() -> float:
    """Return how long the disk takes to sync an appended page, in milliseconds: the median of 50."""
    times_s = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(SYNCS):
            file.write(bytes(4096))
            started = perf_counter()
            os.fdatasync(file.fileno())
            times_s.append(perf_counter() - started)
    return round(1000 * median(times_s), 2)


# -- reporting ----------------------------------------------------------------------------------------------


def summarize(rounds: Iterable[Round | QueueRound]) -> list[StorageLine]:
    """Return a line for each row and setting that was measured."""
    figures: dict[str, dict[str, list[float]]] = {}
    for each in sorted(rounds, key=lambda each: each.index):
        figure = figure_of(KEY_ROW_BY_NAME[each.row], each) if isinstance(each, Round) else each.figures[0]
        figures.setdefault(each.row, {}).setdefault(each.system, []).append(figure)
    return [
        make_line(row, setting, figures[name])
        for name, row in STORAGE_ROW_BY_NAME.items()
        if name in figures
        for setting in SETTINGS
    ]


def make_line(row: Row | QueueRow, setting: Setting, figures: Figures) -> StorageLine:
    """Compare the systems with one setting, and gimmal with itself in memory."""
    found = {system: figures.get(f"{system}-{setting.name}", ()) for system in SYSTEMS}
    in_memory = figures.get("gimmal-memory", ()) if setting.name != "memory" else ()

    def speed_ratio(theirs: Sequence[float], target: float | None = None) -> Ratio | None:
        ours = found["gimmal"]
        if not ours or not theirs:
            return None
        return compare(*((ours, theirs) if row.more_is_better else (theirs, ours)), target, at_least=True)

    return StorageLine(
        row,
        setting,
        {system: median(values) for system, values in found.items() if values},
        speed_ratio(in_memory, TARGETS.get((row.name, setting.name))),
        speed_ratio(found["redis"] or found["jetstream"]),
    )


def cells_of(line: StorageLine) -> list[str]:
    """Return the cells of a line in the order of COLUMNS."""
    shown = "{:,.0f}" if line.row.more_is_better else "{:.1f} us"
    return [
        line.row.title,
        *line.setting[:3],
        *(shown.format(line.medians[system]) if system in line.medians else NOTHING for system in SYSTEMS),
        ratio_text(line.to_memory),
        target_text(TARGETS.get((line.row.name, line.setting.name)), at_least=True),
        verdict_text(met_of(line.to_memory)),
        ratio_text(line.to_peer),
    ]


def run_storage(options: argparse.Namespace, console: Console, wide: Console) -> list[Path]:
    """Measure the storage rows of the command line, print the table and write it to files; return which."""
    rows, names, plan = options.storage_rows, options.systems or SYSTEMS, options.plan
    machine = {**machine_facts(), **queue_facts(), "sync of 4 KiB, ms": sync_ms()}
    notes: list[str] = []
    with announcing("storage", console) as announce:
        rounds: list[Round | QueueRound] = [
            *measure_keys([row for row in rows if isinstance(row, Row)], names, plan, announce),
            *measure_queues([row for row in rows if isinstance(row, QueueRow)], names, plan, announce, notes.append),
        ]
    cells = [cells_of(line) for line in summarize(rounds)]
    table = rich_table("Storage", COLUMNS, cells)
    table.caption = "\n".join((NOTE, *notes))
    wide.print(table)
    texts = [markdown_table(COLUMNS, map(marked, cells)), NOTE]
    return write_rounds(options.storage_json, machine, rounds, texts, notes)
