"""The rows of the summary, which come from the suites, and the process that measures one cell of its table."""

import asyncio
import gc
import json
import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks import production, structures
from benchmarks.channels import rows as channels
from benchmarks.delay import measure_round_trip_s
from benchmarks.harness.metrics import Metric, Round
from benchmarks.harness.rounds import run_round
from benchmarks.harness.rows import Session
from benchmarks.keys import rows as keys
from benchmarks.payments import rows as payments
from benchmarks.queues import rows as queues
from benchmarks.servers import Servers
from benchmarks.workers import rows as workers, runners as jobs
from benchmarks.writes import rows as writes

PEER, SOURCE, COMPILED = COLUMNS = "compared with", "from source", "compiled"


class Workload(NamedTuple):
    """A line of the table. `peer` is the name of the other system in the row, and `peer_title` that for readers."""

    title: str
    peer: str
    peer_title: str
    claims_lead: bool = True  # False if the factor by which gimmal wins has not repeated on other machines


WORKLOADS = {
    "get": Workload("one read at a time", "redis-single", "Redis"),
    "synced-set": Workload("one write at a time, on disk", "etcd", "etcd"),
    "synced-set-processes": Workload("writes from 24 processes, on disk", "etcd", "etcd"),
    "set": Workload("one replicated write at a time", "redis-replicated", "Redis with `WAIT`"),
    "processes-mix": Workload("90 % reads from 24 processes", "redis-replicated", "Redis with `WAIT`"),
    "get-200": Workload("reads from 200 asyncio tasks", "pipelines", "Redis, pipelined"),
    "set-200-wait": Workload("writes from 200 asyncio tasks", "pipelines", "Redis with `WAIT`, pipelined"),
    "set-many-wait": Workload("writes in batches of 100", "redis-replicated", "Redis with `WAIT`"),
    "transaction-3": Workload("a transaction on three partitions", "redis-replicated", "Redis with `WAIT`"),
    "consumer": Workload("a queue consumer", "jetstream", "JetStream"),
    "stored-consumer": Workload("a queue consumer, on disk", "jetstream", "JetStream, not synced"),
    "channel-200": Workload("pub/sub from 200 asyncio tasks", "pipelines", "Redis, pipelined"),
    "enqueue": Workload("one `job.enqueue` at a time", "jetstream", "JetStream"),
    "celery-backlog": Workload("a Celery worker with a backlog", "redis-single", "Redis"),
    "celery-results": Workload("Celery with one sender and results", "redis-single", "Redis"),
    "worker": Workload("`gimmal worker` with a backlog", "dramatiq", "dramatiq", claims_lead=False),
    "pay-distinct": Workload("exactly-once jobs, on disk", "postgres", "PostgreSQL", claims_lead=False),
    "pay-read": Workload("exactly-once jobs that read, on disk", "postgres", "PostgreSQL", claims_lead=False),
}
"""The lines of the page on performance, by the name of the row: keys, queues, channels, and then jobs."""

IN_README = ("get", "synced-set", "set", "processes-mix", "get-200", "set-many-wait", "transaction-3", "consumer")

ROWS = {
    row.name: row
    for module in (jobs, payments, workers, queues, keys, production, structures, channels, writes)
    for row in module.SUITE.rows
}


def readable(metric: Metric, rounds: Sequence[Round]) -> str:
    """Return a figure as the pages show it."""
    return metric.template.replace(" us", " \N{MICRO SIGN}s").format(metric.of(rounds))


def check_build(pids: Iterable[int], column: str) -> None:
    """Fail unless all these processes run the build of a column. The kernel lists the libraries of each."""
    for pid in pids:
        libraries = Path(f"/proc/{pid}/maps").read_text()
        if "libzmq" not in libraries:  # the supervisor of a worker has no client, and so none of the compiled modules
            continue
        found = COMPILED if "/gimmal/compiled__mypyc" in libraries else SOURCE
        if found != column:
            raise ChildProcessError(f"process {pid} runs gimmal {found}, but should run it {column}")


def serve(name: str, column: str, has_delay: bool) -> None:  # noqa: FBT001 - `python_call` has no keywords
    """Start the servers and clients of a cell, and run a round for each line of the input, as `Build` expects.

    `column` is one of `COLUMNS`, or the name of another system. With a delay, a round's gauge is the round trip.
    """
    is_gimmal = column in (SOURCE, COMPILED)
    wanted = "gimmal" if is_gimmal else WORKLOADS[name].peer if column == PEER else column
    system = next(each for each in ROWS[name].systems if each.name == wanted)
    load = ROWS[name].load

    async def run_rounds(servers: Servers) -> None:
        async with AsyncExitStack() as clients:
            await load.open(Session(name, system, servers, clients, is_blocking=not load.tasks))
            print(json.dumps("ready"), flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):  # an asyncio client needs its loop meanwhile
                _, seconds = line.split()
                result = await run_round(load, servers, load.length * float(seconds))
                if is_gimmal:
                    check_build([os.getpid(), *load.client_pids, *servers.pids], column)
                if has_delay:
                    result = result._replace(gauge=measure_round_trip_s())
                print(json.dumps(result), flush=True)

    gc.freeze()  # or each full collection in a client walks the libraries of all systems
    with ExitStack() as stack:
        asyncio.run(run_rounds(system.deployment.start(stack)))
