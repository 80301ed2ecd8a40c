"""Runs the queue workers as processes, and injects faults into the consumers: kill -9, SIGSTOP and SIGTERM."""

import heapq
import random
import signal
import subprocess
import tempfile
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Final

from gimmal.testing.processes import ProcessGroup
from tests.integration.faults.queue_admin import ADMINS
from tests.integration.faults.queue_worker import CONSUMERS, PRODUCERS

KILL, STOP, END = "kill -9", "SIGSTOP", "SIGTERM and start"
_DECK: Final = (KILL, KILL, STOP, STOP, END)
_EVERY_S: Final = (0.3, 1.5)
_FAILED_MAX: Final = 5
_DOWN_S: Final = (0.2, 2.0)
_STOPPED_S: Final = (0.2, 10.0)
_END_WITHIN_S: Final = 45.0
_LOGS_STACKS_WITHIN_S: Final = 0.5
_RETRY_S: Final = 0.2
_LOG_CHARACTERS: Final = 2_000


@dataclass
class WorkerProcess:
    """One worker process. A consumer that ends is replaced by another one."""

    name: str
    kind: str
    journal: Path
    process: "subprocess.Popen[bytes]"
    is_ending: bool = False
    killed_at: float | None = None
    ends_by: float = float("inf")
    stops: list[tuple[float, float]] = field(default_factory=list)

    def stopped_s(self, since: float, until: float) -> float:
        """Return the longest pause of the process within an interval, in seconds."""
        return max((min(end, until) - max(begin, since) for begin, end in self.stops), default=0.0)


class WorkerProcesses:
    """All workers. Consumers have faults between `start` and `end_faults`. `pace` 1 is 1,100 messages per second."""

    def __init__(self, seeds: str, seed: int, pace: float) -> None:
        self.started: list[WorkerProcess] = []
        self.violations: list[str] = []
        self.injected: Counter[str] = Counter()
        self._group = ProcessGroup(Path(tempfile.mkdtemp(prefix="gimmal-faults-")))
        self._seeds = seeds
        self._seed = seed
        self._pace = pace
        self._rng = random.Random(f"{seed} herd")
        self._deck: list[str] = []
        self._numbers = count(1)
        self._producers: list[WorkerProcess] = []
        self._consumers: list[WorkerProcess] = []
        self._plans: list[tuple[float, int, Callable[[], None]]] = []
        self._failed: set[int] = set()
        self._is_healed = threading.Event()
        self._thread = threading.Thread(target=self._guard, daemon=True)

    def start(self) -> None:
        """Start the workers and the faults."""
        self._producers = [self._launch(kind, f"p{index}", index) for index, kind in enumerate(PRODUCERS)]
        self._producers += [self._launch(kind, f"a{index}", index) for index, kind in enumerate(ADMINS)]
        self._consumers = [self._launch(kind, f"c{index}.1", index) for index, kind in enumerate(CONSUMERS)]
        self._thread.start()

    def end_faults(self) -> None:
        """End the faults. All consumers run when this returns."""
        self._is_healed.set()
        self._thread.join()
        while self._plans:
            heapq.heappop(self._plans)[2]()

    def stop_producers(self) -> None:
        """Let all workers except the consumers finish their operations, and wait for that."""
        self._stop(self._producers)

    def stop_consumers(self) -> None:
        """Let the consumers finish their operations, and wait for that."""
        self._stop(self._consumers)

    def close(self) -> None:
        """End all processes and remove their journals."""
        self._is_healed.set()
        if self._thread.ident is not None:
            self._thread.join()
        self._group.close()

    def text(self) -> str:
        """Return the number of faults by kind."""
        return "consumers: " + ", ".join(f"{what} {self.injected[what]}" for what in (KILL, STOP, END))

    # -- processes ------------------------------------------------------------------------------------------

    def _launch(self, kind: str, name: str, number: int) -> WorkerProcess:
        journal = self._group.directory / f"{name}.journal"
        arguments = [kind, name, str(number), str(self._seed), str(self._pace), self._seeds, str(journal)]
        log = self._group.directory / f"{name}.log"
        module = "queue_admin" if kind in ADMINS else "queue_worker"
        process = self._group.start_module([f"tests.integration.faults.{module}", *arguments], log)
        worker = WorkerProcess(name, kind, journal, process)
        self.started.append(worker)
        return worker

    def _stop(self, some: list[WorkerProcess]) -> None:
        for worker in some:
            self._end(worker)
        for worker in some:
            try:
                status = worker.process.wait(max(0.1, worker.ends_by - time.monotonic()))
            except subprocess.TimeoutExpired:
                worker.process.send_signal(signal.SIGUSR1)
                time.sleep(_LOGS_STACKS_WITHIN_S)
                text = f"did not end within {_END_WITHIN_S:g} s of SIGTERM: {self._log(worker)}"
                self.violations.append(f"{worker.name} ({worker.kind}) {text}")
                worker.killed_at = time.monotonic()
                worker.process.kill()
            else:
                self._check_status(worker, status)

    def _end(self, worker: WorkerProcess) -> None:
        worker.is_ending = True
        worker.ends_by = min(worker.ends_by, time.monotonic() + _END_WITHIN_S)
        worker.process.terminate()

    def _check_status(self, worker: WorkerProcess, status: int) -> None:
        if status not in (0, -signal.SIGTERM):  # SIGTERM: it ended before its handler was installed
            self.violations.append(f"{worker.name} ({worker.kind}) ended with {status}: {self._log(worker)}")

    def _log(self, worker: WorkerProcess) -> str:
        """Return the end of a worker's log."""
        log = (self._group.directory / f"{worker.name}.log").read_text(errors="backslashreplace")
        return log[-_LOG_CHARACTERS:]

    # -- faults ---------------------------------------------------------------------------------------------

    def _guard(self) -> None:
        try:
            self._inject_faults()
        except BaseException:  # noqa: BLE001 - recorded as a violation, which fails the test
            self.violations.append(f"fault injection into consumers: {traceback.format_exc()}")

    def _inject_faults(self) -> None:
        next_at = time.monotonic() + self._rng.uniform(*_EVERY_S)
        while True:
            due_at = min(next_at, self._plans[0][0]) if self._plans else next_at
            if self._is_healed.wait(max(0.0, due_at - time.monotonic())):
                return
            self._check_workers()
            while self._plans and self._plans[0][0] <= time.monotonic():
                heapq.heappop(self._plans)[2]()
            if next_at <= time.monotonic():
                self._inject_fault()
                next_at = time.monotonic() + self._rng.uniform(*_EVERY_S)

    def _check_workers(self) -> None:
        for worker in (*self._producers, *self._consumers):
            if not worker.is_ending and worker.killed_at is None and (status := worker.process.poll()) is not None:
                worker.is_ending = True
                self._check_status(worker, status or -1)

    def _inject_fault(self) -> None:
        if not self._deck:
            self._deck = self._rng.sample(_DECK, len(_DECK))
        index = self._rng.choice([index for index in range(len(CONSUMERS)) if index not in self._failed])
        if len(self._failed) >= _FAILED_MAX:
            return
        what, worker = self._deck.pop(), self._consumers[index]
        shortest, longest = _STOPPED_S if what == STOP else _DOWN_S
        lasts_s = shortest * (longest / shortest) ** self._rng.random()
        self.injected[what] += 1
        self._failed.add(index)
        if what == STOP:
            worker.stops.append((time.monotonic(), float("inf")))
            worker.process.send_signal(signal.SIGSTOP)
            self._plan(lasts_s, lambda: self._resume(index))
        elif what == KILL:
            worker.killed_at = time.monotonic()
            worker.process.kill()
            self._plan(lasts_s, lambda: self._replace(index))
        else:
            self._end(worker)
            self._plan(lasts_s, lambda: self._replace(index))

    def _plan(self, after_s: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._plans, (time.monotonic() + after_s, next(self._numbers), act))

    def _resume(self, index: int) -> None:
        worker = self._consumers[index]
        worker.process.send_signal(signal.SIGCONT)
        worker.stops[-1] = worker.stops[-1][0], time.monotonic()
        self._failed.discard(index)

    def _replace(self, index: int) -> None:
        """Replace a process that was killed or is ending."""
        worker = self._consumers[index]
        if not self._is_healed.is_set() and worker.process.poll() is None and time.monotonic() < worker.ends_by:
            self._plan(_RETRY_S, lambda: self._replace(index))  # it is settling its messages
            return
        if worker.killed_at is None:
            self._stop([worker])
        else:
            worker.process.wait()
        number = int(worker.name.partition(".")[2]) + 1
        self._consumers[index] = self._launch(worker.kind, f"c{index}.{number}", index)
        self._failed.discard(index)
