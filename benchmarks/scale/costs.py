"""The CPU time of an operation by the number of nodes and partitions, and the throughput that it predicts."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import mean, median
from time import perf_counter

from benchmarks.connections import connect_gimmal
from benchmarks.harness.metrics import CLIENT_CPU, RATE, SERVER_CPU, Round
from benchmarks.harness.report import table_of
from benchmarks.harness.rounds import Runner
from benchmarks.harness.rows import Idle, Load, Row, Session, System, WrongReplyError
from benchmarks.pages import GREEN, GREY, RED, chart
from benchmarks.servers import Gimmal
from gimmal.client.admin.requests import ask_status
from gimmal.hashing import Member, key_slot, partition_of, plan

SIZES = {1: (1, 2, 3, 5, 7, 9), 3: (3, 5, 7, 9)}  # numbers of nodes, by the number of replicas
ROUNDS, ROUND_S = 5, 0.5
KEYS, VALUE = [f"key:{number:012d}" for number in range(12_000)], b"v" * 100


@dataclass
class Windows(Load):
    """Starts `tasks` calls together, and waits for all. The gauge is the number of operations per message.

    With `is_per_node`, each node has its own client with that many calls, so messages keep their size.
    """

    is_write: bool = False
    is_per_node: bool = False

    async def open(self, session: Session) -> None:
        """Connect, write all keys, and divide them among the clients."""
        client = await session.connect()
        await client.set_many(dict.fromkeys(KEYS, VALUE), timeout=60.0)
        rows = (await client.cluster()).partitions
        groups: dict[str, list[str]] = {}
        for key in KEYS:
            leader = rows[partition_of(key_slot(key.encode()), len(rows))].leader
            groups.setdefault(leader if self.is_per_node else "", []).append(key)
        self.clients = [(await session.connect(), keys) for keys in groups.values()]
        self.addresses = session.servers.url.removeprefix("gimmal://").split(",")

    async def prepare(self, seconds: float) -> None:
        """Warm up, and read the counter of requests."""
        await self.run(seconds / 2)
        self.requests = self._count_requests()

    async def run(self, seconds: float) -> int:
        """Make the calls."""
        deadline, self.operations = perf_counter() + seconds, 0
        while perf_counter() < deadline:
            calls = []
            for client, keys in self.clients:
                start = self.operations // len(self.clients) % (len(keys) - self.tasks)
                window = keys[start : start + self.tasks]
                calls += [client.set(key, VALUE) if self.is_write else client.get(key) for key in window]
            replies = await asyncio.gather(*calls)
            if not (all(replies) if self.is_write else replies == [VALUE] * len(calls)):
                raise WrongReplyError("a window of calls", replies, "values or acknowledgements")
            self.operations += len(calls)
        return self.operations

    async def verify(self) -> None:
        """Count the requests of the round."""
        self.gauge = self.operations / (self._count_requests() - self.requests)

    def _count_requests(self) -> int:
        return sum(int(ask_status(address, 5.0)["requests"]) for address in self.addresses)


def measure(clusters: Sequence[Gimmal], loads: Sequence[Windows]) -> Iterator[tuple[Windows, Gimmal, list[Round]]]:
    """Yield the rounds of each load in each cluster, without the CPU time that the nodes use at rest."""
    systems = [System(f"cluster-{number}", cluster, connect_gimmal) for number, cluster in enumerate(clusters)]
    with closing(Runner(ROUNDS, ROUND_S)) as runner:
        at_rest = runner.measure(Row("rest", "", Idle(), systems))
        for load in loads:
            results = runner.measure(Row(repr(load), "", load, systems))
            for cluster, (label, rounds) in zip(clusters, results.items(), strict=True):
                yield load, cluster, [_subtract(each, *at_rest[label]) for each in rounds]


def _subtract(busy: Round, rest: Round) -> Round:
    pairs = zip(busy.server_cpu_s, rest.server_cpu_s, strict=True)
    return busy._replace(server_cpu_s=[used - idle * busy.elapsed_s / rest.elapsed_s for used, idle in pairs])


def _cpu_cells(rounds: Sequence[Round]) -> dict[str, str]:
    return {"CPU us, client": f"{CLIENT_CPU.of(rounds):.1f}", "CPU us, all nodes": f"{SERVER_CPU.of(rounds):.1f}"}


def costs(image: Path) -> str:
    """Return the table of clusters of different sizes, and draw the prediction for messages of constant size."""
    loads = [Windows(tasks, is_write, tasks == 66) for is_write, tasks in product((False, True), (200, 66))]
    rows = []
    curves: dict[tuple[str, int], dict[int, float]] = {}
    for replicas, sizes in SIZES.items():
        for load, cluster, rounds in measure([Gimmal(replicas, nodes) for nodes in sizes], loads):
            operation = "set" if load.is_write else "get"
            predicted = median(each.operations / max(each.server_cpu_s) for each in rounds)
            if load.is_per_node:
                curves.setdefault((operation, replicas), {})[cluster.nodes] = predicted
            rows.append(
                {
                    "operation": operation,
                    "replicas": replicas,
                    "calls at a time": f"{load.tasks} per node" if load.is_per_node else load.tasks,
                    "nodes": cluster.nodes,
                    **_cpu_cells(rounds),
                    "operations per message": f"{median(each.gauge for each in rounds):.0f}",
                    "busiest node": f"{median(max(r.server_cpu_s) / mean(r.server_cpu_s) for r in rounds):.2f}",
                    "predicted operations/s": f"{predicted:,.0f}",
                    "measured operations/s": f"{RATE.of(rounds):,.0f}",
                }
            )
    with chart(image) as panel:
        for (operation, replicas), per_s in curves.items():
            color, style = GREEN if operation == "get" else RED, "o-" if replicas == 1 else "o--"
            panel.plot([*per_s], [*per_s.values()], style, color=color, label=f"{operation}, replicas: {replicas}")
            panel.plot([*per_s], [per_s[min(per_s)] * nodes / min(per_s) for nodes in per_s], ":", color=GREY)
        panel.set(xlabel="nodes", ylabel="predicted operations/s")
        panel.legend(frameon=False)
    return table_of(rows)


def partitions(_image: Path) -> str:
    """Return the table of clusters with different numbers of partitions."""
    rows = []
    clusters = [Gimmal(partitions=count) for count in (128, 256, 512, 1024)]
    for _, cluster, rounds in measure(clusters, [Windows(66, is_write=True, is_per_node=True)]):
        row = {"partitions": cluster.partitions, **_cpu_cells(rounds)}
        for size in (3, 10, 30, 100):
            led = plan([Member(f"n{number}") for number in range(size)], cluster.partitions, 3).partitions_led()
            row[f"busiest leader of {size}"] = f"{max(led.values()) * size / cluster.partitions:.2f}"
        rows.append(row)
    return table_of(rows)
