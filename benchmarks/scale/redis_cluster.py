"""The experiment of the tutorial on Redis Cluster, for comparison.

Each *machine* has the CPU limit of a node, and runs a master and two replicas of other masters. All sync each write to
the disk. A master replies without waiting for its replicas, so only the ratios can be compared with gimmal's.
"""

import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median
from typing import Any, NamedTuple

import redis

from benchmarks.processes import LOOPBACK
from benchmarks.scale.cgroups import Share, limited_together
from benchmarks.servers import RedisCluster, Servers, find_program

REPLICAS = 3
KEYS = 8_000
PERIOD_US = 100_000  # that of Docker
ROUNDS = 7
WARM_UP_S = 0.5
ROUND_S = 2.0


class Case(NamedTuple):
    """A size of the cluster, and its load: the writes in progress, and the client processes that share them."""

    nodes: int
    callers: int
    processes: int


def writes_per_s(cases: Sequence[Case], cores: float) -> list[float]:
    """Return the median rate of each case, in alternating rounds. Raises `NoLimitsError` and `NotInstalledError`."""
    with ExitStack() as stack:
        servers_by_size = {nodes: _start(stack, nodes, cores) for nodes in {case.nodes for case in cases}}
        rounds = [[_measure(servers_by_size[case.nodes], case) for case in cases] for _ in range(ROUNDS)]
    return [median(rates) for rates in zip(*rounds, strict=True)]


def _start(stack: ExitStack, nodes: int, cores: float) -> Servers:
    servers = RedisCluster(REPLICAS, "always", masters=nodes).start(stack)
    machines = [
        [servers.pids[copy * nodes + (machine + copy) % nodes] for copy in range(REPLICAS)] for machine in range(nodes)
    ]
    stack.enter_context(limited_together(machines, Share(round(cores * PERIOD_US), PERIOD_US)))
    return servers


def _measure(servers: Servers, case: Case) -> float:
    """Return the rate of one round. Each client process would have a connection to each master, with a pipeline."""
    connections = case.nodes * case.processes
    options = {"-p": servers.ports[0], "-c": connections, "-P": case.callers // connections, "-r": KEYS, "-n": 10**9}
    command = [find_program("redis-benchmark"), "--cluster", "-t", "incr"]
    command += [word for name, value in options.items() for word in (name, str(value))]
    with ExitStack() as stack:
        masters = [stack.enter_context(redis.Redis(LOOPBACK, port)) for port in servers.ports[: case.nodes]]
        load = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        stack.callback(load.terminate)
        while not _is_writing(masters):
            if load.poll() is not None:
                raise subprocess.CalledProcessError(load.returncode, command)
        before = [_count(master) for master in masters]
        time.sleep(ROUND_S)
        after = [_count(master) for master in masters]
    return sum((last.writes - first.writes) / (last.at - first.at) for first, last in zip(before, after, strict=True))


class _Count(NamedTuple):
    writes: int
    at: float


def _count(master: redis.Redis) -> _Count:
    stats: Any = master.info("commandstats")
    return _Count(stats.get("cmdstat_incr", {}).get("calls", 0), time.monotonic())


def _is_writing(masters: Sequence[redis.Redis]) -> bool:
    before = [_count(master).writes for master in masters]
    time.sleep(WARM_UP_S)
    return all(_count(master).writes > writes for master, writes in zip(masters, before, strict=True))
