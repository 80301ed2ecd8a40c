"""Measures one call: in short rounds, of which the cheapest counts, because other load only ever adds to a round."""

import asyncio
import gc
import resource
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from benchmarks.matrix.rows import Call, Step
from benchmarks.matrix.stores import Store

_ROUND_S = 0.003
_ROUNDS_MAX = 40
_LONG_S = 0.05  # after such a round, followers may still apply a write or free memory


class Cost(NamedTuple):
    """The seconds of one call."""

    cpu_s: float  # of all processes
    client_s: float
    wall_s: float


def measure(call: Call, store: Store, client: Any, runner: asyncio.Runner | None, seconds: float) -> Cost:
    """Return the cost of a call, which repeats for about so many seconds. An asyncio client comes with its runner."""
    resting_share = store.resting_share
    if call.fill and call.fill not in store.filled:
        store.filled.add(call.fill)
        call.fill(store.client)
        time.sleep(0.2)
    if call.reset:
        call.reset(store.client)
    gc.freeze()  # else the collector would charge the call for the data of the rows

    def repeat(times: int) -> None:
        if runner:
            runner.run(_repeat_async(call.steps, client, times))
        else:
            _repeat(call.steps, client, times)

    timed = partial(_round, repeat, store, resting_share)
    ends_at = time.perf_counter() + seconds
    first = timed(1)
    rounds: list[Cost] = []
    while not call.reset and len(rounds) < _ROUNDS_MAX:
        best_s = min([first, *rounds]).cpu_s
        if time.perf_counter() > ends_at and len(rounds) >= (0 if best_s > 0.5 else 1 if best_s > 0.1 else 4):
            break
        rounds.append(timed(1 if best_s > _ROUND_S else max(3, int(_ROUND_S / best_s))))
    return min(rounds, default=first)  # the first one also pays for imports and connections


def _round(repeat: Callable[[int], None], store: Store, resting_share: float, times: int) -> Cost:
    counted_from, servers_s = time.perf_counter(), store.cpu_seconds()
    client_s, began = _own_cpu_seconds(), time.perf_counter()
    repeat(times)
    wall_s, client_s = time.perf_counter() - began, _own_cpu_seconds() - client_s
    if wall_s > _LONG_S:
        time.sleep(min(0.5, wall_s))
    servers_s = store.cpu_seconds() - servers_s
    resting_s = min(servers_s / 2, resting_share * (time.perf_counter() - counted_from))
    return Cost((client_s + servers_s - resting_s) / times, client_s / times, wall_s / times)


def _own_cpu_seconds() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _repeat(steps: Sequence[Step], client: Any, times: int) -> None:
    for _ in range(times):
        for step in steps:
            if hasattr(result := step(client), "__next__"):
                deque(result, maxlen=0)


async def _repeat_async(steps: Sequence[Step], client: Any, times: int) -> None:
    for _ in range(times):
        for step in steps:
            if hasattr(result := step(client), "__aiter__"):
                async for _ in result:
                    pass
            else:
                await result
