"""The watch pauses after a long check, unless the memory grows as in a flood."""

import itertools
import threading
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from gimmal.node.net import memory_watch
from gimmal.node.net.memory_watch import FLOOD_BYTES, GROWTH_BYTES, MemoryWatch
from gimmal.system.calls import IS_LINUX

CHECK_S = 0.105
"""The CPU time of a check. The pause after it lasts for 32 readings of the memory."""


@pytest.mark.parametrize(
    ("growth_bytes", "checked_at"), [(GROWTH_BYTES, [1, 33, 65]), (FLOOD_BYTES, [1, 2, 3])], ids=["load", "flood"]
)
def test_only_a_flood_ends_a_pause(monkeypatch: pytest.MonkeyPatch, growth_bytes: int, checked_at: list[int]) -> None:
    readings, cpu_times_s = [0], itertools.count(step=CHECK_S)
    checks: list[int] = []
    is_done = threading.Event()
    clocks = SimpleNamespace(sleep=lambda _: None, thread_time=cpu_times_s.__next__, process_time=float)
    monkeypatch.setattr(memory_watch, "time", clocks)

    def resident_bytes() -> int:
        readings[0] += 1
        return growth_bytes * (len(checks) + 1)

    def on_grown() -> None:
        checks.append(readings[0])
        if len(checks) == len(checked_at):
            is_done.set()

    watch = MemoryWatch(resident_bytes, on_grown)
    assert is_done.wait(60)
    watch.close()
    assert checks[: len(checked_at)] == checked_at


@pytest.mark.skipif(not IS_LINUX, reason="other systems have no timers for CPU time")
def test_the_watch_reads_the_memory_only_while_the_process_works() -> None:
    cpu_times_s: list[float] = []

    def resident_bytes() -> int:
        cpu_times_s.append(time.process_time())
        return 0

    with closing(MemoryWatch(resident_bytes, lambda: None)):
        threading.Event().wait(0.1)
        while len(cpu_times_s) < 3:
            pass
    assert max(later - earlier for earlier, later in itertools.pairwise(cpu_times_s[:3])) > 0.002
