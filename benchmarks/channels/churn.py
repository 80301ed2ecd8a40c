"""What subscribers that come and go cost the servers: `python -m benchmarks.channels.churn`.

Each figure is a ratio of two CPU times of one system, less its idle time. So it shows how a cost grows, and not which
system is faster. The command exits with 1 if gimmal misses a target.
"""

import asyncio
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack

from benchmarks.channels.holders import Holders, channel_of, connect
from benchmarks.processes import cpu_seconds
from benchmarks.servers import Deployment, Gimmal, NatsServer, NotInstalledError, RedisServer, Servers

_CLIENTS, _CHANNELS, _VISITS = 100, 50, 200
_SETTLE_S = 1.5
_SYSTEMS: dict[str, Deployment] = {"gimmal": Gimmal(), "Redis": RedisServer(), "NATS": NatsServer()}
_TARGETS = {
    "100 clients with 50 channels each: their exit / their subscribing": 0.5,
    "subscribe and unsubscribe: beside 5,000 channels / beside none": 3.0,
    "connect, subscribe and close: beside 5,000 channels / beside none": 3.0,
}


async def _visit(url: str, connections: int) -> None:
    for _ in range(connections):
        async with connect(url) as subscribe:
            for visit in range(_VISITS // connections):
                unsubscribe = await subscribe(channel_of(-1 - visit))
                await unsubscribe()


def _cpu_s(servers: Servers, idle_cores: float, action: Callable[[], object]) -> float:
    before_s, began = sum(map(cpu_seconds, servers.pids)), time.monotonic()
    action()
    time.sleep(_SETTLE_S)
    return sum(map(cpu_seconds, servers.pids)) - before_s - idle_cores * (time.monotonic() - began)


def _measure(deployment: Deployment) -> list[tuple[float, float]]:
    """Return the two CPU times of each ratio in `_TARGETS`, in seconds."""
    with ExitStack() as stack:
        servers = deployment.start(stack)
        idle_cores = min(_cpu_s(servers, 0.0, lambda: None) for _ in range(2)) / _SETTLE_S

        def visit_s(connections: int) -> float:
            return _cpu_s(servers, idle_cores, lambda: asyncio.run(_visit(servers.url, connections))) / _VISITS

        alone = visit_s(1), visit_s(_VISITS)
        holders: list[Holders] = []
        arrival_s = _cpu_s(
            servers, idle_cores, lambda: holders.append(Holders(stack, servers.url, _CLIENTS, _CHANNELS))
        )
        beside = visit_s(1), visit_s(_VISITS)
        exit_s = _cpu_s(servers, idle_cores, lambda: holders[0].send_signal(signal.SIGKILL))
        return [(exit_s, arrival_s), *zip(beside, alone, strict=True)]


def main() -> int:
    """Print the ratios of all installed systems."""
    has_missed = False
    for name, deployment in _SYSTEMS.items():
        try:
            times = _measure(deployment)
        except NotInstalledError as error:
            print(f"{name}: skipped, because {error} is not installed")
            continue
        print(name)
        for (text, target), (first_s, second_s) in zip(_TARGETS.items(), times, strict=True):
            is_missed = name == "gimmal" and first_s > target * second_s
            has_missed |= is_missed
            remark = f"  MISSED: at most {target:g}" if is_missed else ""
            print(f"  {first_s / second_s:5.2f}  {text} ({first_s * 1e3:,.2f} / {second_s * 1e3:,.2f} ms){remark}")
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
