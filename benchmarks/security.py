"""The security rows of `python -m benchmarks`: the cost of encryption and of rights.

Each row about keys, queues and channels that measures a speed runs on three clusters, which take turns: one without
keys, one whose clients have an admin key, and one whose clients have three prefixes in each right.
"""

import argparse
import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console

from benchmarks import queues_rows
from benchmarks.channels_gimmal import GimmalChannels
from benchmarks.channels_rounds import ChannelBench, ChannelRound
from benchmarks.channels_rows import CHANNEL_ROWS, ChannelRow
from benchmarks.gimmal_cluster import NODES, GimmalCluster
from benchmarks.machine import machine_facts
from benchmarks.queues_gimmal import GimmalQueues
from benchmarks.queues_rounds import QueueBench, QueueRound
from benchmarks.queues_rows import QUEUE_ROWS, QueueRow
from benchmarks.report import compare, markdown_table, marked, ratio_text, rich_table, verdict_text
from benchmarks.results import write_rounds
from benchmarks.rounds import Plan, Round, announcing, run_rows
from benchmarks.rows import ROWS, Row, Unit
from benchmarks.stores import R
from gimmal import AsyncClient, Client
from gimmal.testing import LocalCluster

AnyRow = Row | QueueRow | ChannelRow

KEY_TARGET, RIGHTS_TARGET = 1.2, 1.05
"""Most CPU time per operation: with an admin key relative to no keys, and with rights relative to an admin key."""
ROUND_FACTOR = 0.25
"""The length of a round, relative to that of other rows."""
RIGHTS_BY_VARIANT: dict[str, Mapping[str, object]] = {
    "gimmal-open": {},
    "gimmal-admin": {"admin": True},
    "gimmal-rights": {
        **dict.fromkeys(("read", "write"), ("page:*", "{key}*", "key:*")),
        **dict.fromkeys(("produce", "consume", "publish"), ("emails-*", "news-*", "secure-*")),
        "subscribe": True,
    },
}
SPEED_UNITS = (Unit.OPS_PER_S, Unit.US_PER_CALL, queues_rows.Unit.MESSAGES_PER_S, queues_rows.Unit.US_PER_MESSAGE)
ALL_ROWS: tuple[AnyRow, ...] = (*ROWS, *QUEUE_ROWS, *CHANNEL_ROWS)
SECURITY_ROW_BY_NAME = {
    f"secure-{row.name}": replace(row, name=f"secure-{row.name}") for row in ALL_ROWS if row.unit in SPEED_UNITS
}
COLUMNS = (
    "row",
    "no keys: ops/s",
    "no keys: CPU us per op",
    "admin key: speed",
    "admin key: CPU",
    f"<= {KEY_TARGET} x?",
    "rights: speed",
    "rights: CPU",
    f"<= {RIGHTS_TARGET} x?",
)
NOTE = (
    "Figures are medians. CPU time is that of all clients and nodes. An admin key is relative to no keys, rights are "
    "relative to an admin key; in brackets the median of the ratios of the single rounds."
)


@dataclass(frozen=True, slots=True)
class Cost:
    """The speed of one round, and the CPU time of all its processes per operation."""

    per_s: float
    cpu_us: float


class VariantCluster(LocalCluster):
    """A cluster whose clients have a key with these rights. Without rights, it has no keys."""

    def __init__(self, replicas: int, rights: Mapping[str, object]) -> None:
        self._key_file: Path | str = ""
        super().__init__(NODES, replicas=replicas, keys=bool(rights))
        if rights:
            self._key_file = self.new_key("bench", **rights)

    @property
    def seeds(self) -> str:
        """The URL with the key file, for subscribers in other processes."""
        return f"gimmal://{super().seeds}?key={self._key_file}" if self._key_file else super().seeds

    def connect(self, **options: Any) -> Client:
        """Return a client with the key."""
        return super().connect(key=self._key_file, **options)

    def connect_async(self, **options: Any) -> AsyncClient:
        """Return an asyncio client with the key."""
        return super().connect_async(key=self._key_file, **options)


@contextmanager
def open_variant(kind: Callable[[LocalCluster], R], variant: str, replicas: int = NODES) -> Iterator[R]:
    """Start the cluster of a variant, as a system for keys, queues or channels."""
    with VariantCluster(replicas, RIGHTS_BY_VARIANT[variant]) as cluster:
        system = kind(cluster)
        system.name = variant
        yield system


def measure(
    rows: Sequence[AnyRow], plan: Plan, announce: Callable[[AnyRow, str], None]
) -> Iterator[Round | QueueRound | ChannelRound]:
    """Run the rows with all variants."""
    openers = [partial(open_variant, GimmalCluster, variant) for variant in RIGHTS_BY_VARIANT]
    yield from run_rows([row for row in rows if isinstance(row, Row)], openers, plan, announce)
    if of_queues := [row for row in rows if isinstance(row, QueueRow)]:
        with ExitStack() as stack:
            queues = [stack.enter_context(open_variant(GimmalQueues, variant)) for variant in RIGHTS_BY_VARIANT]
            for queue_row in of_queues:
                yield from asyncio.run(QueueBench(queues, plan, 0.0, announce, print).run_row(queue_row))
    if of_channels := [row for row in rows if isinstance(row, ChannelRow)]:
        with ExitStack() as stack:
            channels = [stack.enter_context(open_variant(GimmalChannels, variant)) for variant in RIGHTS_BY_VARIANT]
            for channel_row in of_channels:
                yield from asyncio.run(ChannelBench(channels, plan, announce).run_row(channel_row))


def cost_of(each: Round | QueueRound | ChannelRound) -> Cost:
    """Return the figures of a round. A message is one operation."""
    count = each.operations if isinstance(each, Round) else each.messages
    clients_s = each.publisher_cpu_s + each.subscriber_cpu_s if isinstance(each, ChannelRound) else each.client_cpu_s
    return Cost(count / each.elapsed_s, (clients_s + each.node_cpu_s) / count * 1e6)


def compared(ours: Sequence[Cost], theirs: Sequence[Cost], target: float) -> list[str]:
    """Return the cells with the ratios of speed and of CPU time, and the verdict."""
    speed = compare([each.per_s for each in ours], [each.per_s for each in theirs], None, at_least=True)
    cpu = compare([each.cpu_us for each in ours], [each.cpu_us for each in theirs], target, at_least=False)
    return [ratio_text(speed), ratio_text(cpu), verdict_text(cpu.met)]


def lines_of(rounds: Iterable[Round | QueueRound | ChannelRound]) -> Iterator[list[str]]:
    """Yield the cells of each measured row, in the order of COLUMNS."""
    costs: dict[str, dict[str, list[Cost]]] = {}
    for each in rounds:
        costs.setdefault(each.row, {}).setdefault(each.system, []).append(cost_of(each))
    for name, by_variant in costs.items():
        no_keys, admin, rights = (by_variant[variant] for variant in RIGHTS_BY_VARIANT)
        yield [
            SECURITY_ROW_BY_NAME[name].title.partition(" (Redis")[0],
            f"{median(each.per_s for each in no_keys):,.0f}",
            f"{median(each.cpu_us for each in no_keys):.1f}",
            *compared(admin, no_keys, KEY_TARGET),
            *compared(rights, admin, RIGHTS_TARGET),
        ]


def run_security(options: argparse.Namespace, console: Console, wide: Console) -> list[Path]:
    """Measure the security rows of the command line, print the table and write it to files; return which."""
    plan = Plan(options.plan.rounds, ROUND_FACTOR * options.plan.round_s, ROUND_FACTOR * options.plan.run_in_s)
    machine = machine_facts()
    with announcing("security", console) as announce:
        rounds = list(measure(options.security_rows, plan, announce))
    cells = list(lines_of(rounds))
    table = rich_table("Security", COLUMNS, cells)
    table.caption = NOTE
    wide.print(table)
    return write_rounds(options.security_json, machine, rounds, [markdown_table(COLUMNS, map(marked, cells)), NOTE])
