"""Runs random schedules on all cores, and prints the command that replays a failed one.

A schedule is determined by its seed. `tests/sim/cluster`, `tests/sim/cluster/leases` and `tests/sim/replication` each
have an instance of `Schedules`, whose `main` is their command line. So has each fuzzer of `tests/fuzz`.
"""

import argparse
import itertools
import multiprocessing
import os
import signal
import subprocess
import sys
import textwrap
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass, field
from typing import Final, Generic, NoReturn, Protocol, TypeAlias, TypeVar

from tests.changes import Change, NeedsSourceError
from tests.sim.violation import Violation

_PROGRESS_EVERY_S: Final = 10.0
_ENDS_WITHIN_S: Final = 180
_PENDING_PER_WORKER: Final = 4

Show: TypeAlias = Callable[[str], None]


class Trace(Protocol):
    """The record of one schedule."""

    @property
    def digest(self) -> str:
        """A digest of the whole record."""

    def tail(self) -> str:
        """Return the last lines."""


T = TypeVar("T", bound=Trace)


@dataclass
class Outcome:
    """The result of one schedule. `check` and `violation` are empty if every check held."""

    seed: int
    counts: Counter[str]
    cpu_s: float
    check: str = ""
    violation: str = ""
    is_blocking: bool = False


@dataclass
class Totals:
    """The results of many schedules, added up."""

    counts: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0.0
    seeds: int = 0

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.cpu_s += outcome.cpu_s
        self.counts += outcome.counts

    def text(self, noun: str = "schedules") -> str:
        counted = ", ".join(f"{name} {count:,}" for name, count in sorted(self.counts.items()))
        counted = textwrap.fill(counted, 118, break_on_hyphens=False)
        return f"{counted}\n{self.seeds} {noun}, {1000 * self.cpu_s / max(1, self.seeds):.2f} CPU ms each"


@dataclass(frozen=True)
class Schedules(Generic[T]):
    """The schedules of one world.

    `python -m package` is its command line. `play` runs the schedule of a seed, with some functions of the product
    replaced, and raises `Violation` if a check fails. `noun` is the word for schedules in the output. Each of the
    `kinds` says whether a seed has a schedule of that kind.
    """

    package: str
    play: Callable[[int, T | None, tuple[Change, ...]], Counter[str]]
    new_trace: Callable[[Show | None], T]
    noun: str = "schedules"
    kinds: Mapping[str, Callable[[int], bool]] = field(default_factory=dict)

    def run_one(self, seed: int, changes: tuple[Change, ...] = ()) -> Outcome:
        """Run one schedule. An exception in the product is a violation, too."""
        started_s = time.process_time()
        try:
            outcome = Outcome(seed, self._play(seed, None, changes), 0.0)
        except Violation as violation:
            outcome = Outcome(seed, Counter(), 0.0, violation.check, str(violation), violation.is_blocking)
        outcome.cpu_s = time.process_time() - started_s
        return outcome

    def _play(self, seed: int, trace: T | None, changes: tuple[Change, ...]) -> Counter[str]:
        try:
            return self.play(seed, trace, changes)
        except (Violation, NeedsSourceError):
            raise
        except Exception as error:
            raise Violation("no error in a node", f"{type(error).__name__}: {error}") from error

    def run_many(self, seeds: Iterable[int]) -> Iterator[Outcome]:
        """Run schedules on all cores; outcomes are in the order of the seeds."""
        workers = os.cpu_count() or 1
        executor = ProcessPoolExecutor(workers, multiprocessing.get_context("spawn"))
        pending: deque[Future[Outcome]] = deque()
        try:
            for seed in seeds:  # may be infinite
                pending.append(executor.submit(self._run_in_time, seed))
                if len(pending) > _PENDING_PER_WORKER * workers:
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()
        finally:
            executor.shutdown(cancel_futures=True)

    def _run_in_time(self, seed: int) -> Outcome:
        """Run a schedule in a worker process. One that does not end is a violation."""
        signal.signal(signal.SIGVTALRM, _raise_timeout)
        signal.setitimer(signal.ITIMER_VIRTUAL, _ENDS_WITHIN_S)
        try:
            return self.run_one(seed)
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)

    def check(self, seeds: Iterable[int]) -> Totals:
        """Run schedules on all cores.

        Raises:
            AssertionError: a check failed; with the report of the first schedule in which one did.
        """
        totals = Totals()
        for outcome in self.run_many(seeds):
            totals.add(outcome)
            assert not outcome.check, self.report(outcome)
        return totals

    def replay(self, seed: int, changes: tuple[Change, ...] = (), show: Show | None = None) -> tuple[str, T]:
        """Run a schedule again with a trace; return the violation (empty if there is none) and the trace."""
        trace = self.new_trace(show)
        try:
            self._play(seed, trace, changes)
        except Violation as found:
            cause = "".join(traceback.format_exception(found.__cause__)) if found.__cause__ else ""
            return f"{found}\n{cause}".strip(), trace
        return "", trace

    def report(self, outcome: Outcome, changes: tuple[Change, ...] = (), rule: str = "") -> str:
        """Replay a schedule; return its last events, its violation and the command that replays it."""
        violation, trace = self.replay(outcome.seed, changes)
        if not violation.startswith(outcome.violation):
            violation += f"\nNOT DETERMINISTIC: the first run of this seed violated: {outcome.violation}"
        flag = f" --without {rule!r}" if rule else ""
        command = f"replay it with: .venv/bin/python -m {self.package} --seed {outcome.seed}{flag}"
        return f"{trace.tail()}\n\n{_result(outcome.seed, violation, trace)}\n{command}"

    def digest_elsewhere(self, seed: int, hash_seed: str) -> str:
        """Return the digest line that another process prints for a schedule, with another seed for `hash()`."""
        run = subprocess.run(
            [sys.executable, "-m", *self.package.split(), "--seed", str(seed)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        (line,) = [line for line in run.stdout.splitlines() if line.startswith("trace ")]
        return line

    # -- the command line -----------------------------------------------------------------------------------------

    def main(self, description: str, mutants: Mapping[str, tuple[Change, ...]]) -> int:
        """Run the schedules that the command line asks for; return 1 if a violation blocks, or a replay has any."""
        parser = argparse.ArgumentParser(prog=f"python -m {self.package}", description=description)
        parser.add_argument("--seeds", type=int, default=100, help="number of schedules to run")
        parser.add_argument("--minutes", type=float, help="run schedules for this long, instead of a number of them")
        parser.add_argument("--first", type=int, default=1, help="the first seed")
        parser.add_argument("--keep-going", action="store_true", help="do not stop at a blocking violation")
        parser.add_argument("--seed", type=int, help="replay this schedule, and print the end of its trace")
        parser.add_argument("--trace", action="store_true", help="with --seed: print the whole trace")
        if self.kinds:
            parser.add_argument("--only", choices=self.kinds, help="skip the seeds of all other kinds of schedules")
        if mutants:
            parser.add_argument("--without", choices=mutants, metavar="RULE", help=f"disable: {', '.join(mutants)}")
        arguments = parser.parse_args()
        changes = mutants[arguments.without] if mutants and arguments.without else ()
        if changes and arguments.seed is None:
            search = f"python -m tests.sim.mutants --schedules {arguments.without!r}"
            parser.error(f"--without needs --seed; to search one: {search}")
        if arguments.seed is None:
            return self._run_range(arguments)
        violation, trace = self.replay(arguments.seed, changes, print if arguments.trace else None)
        if not arguments.trace:
            print(trace.tail())
        print(f"\n{_result(arguments.seed, violation, trace)}")
        return 1 if violation else 0

    def _run_range(self, arguments: argparse.Namespace) -> int:
        totals, failures = Totals(), []
        started_s = shown_s = time.monotonic()
        ends_s = float("inf") if arguments.minutes is None else started_s + 60.0 * arguments.minutes
        count = arguments.seeds if arguments.minutes is None else sys.maxsize
        seeds: Iterator[int] = itertools.count(arguments.first)
        if self.kinds and arguments.only:
            seeds = filter(self.kinds[arguments.only], seeds)
        last = arguments.first - 1
        for outcome in self.run_many(itertools.islice(seeds, count)):
            totals.add(outcome)
            last = outcome.seed
            if outcome.check:
                failures.append(outcome)
                verdict = "blocking" if outcome.is_blocking else "not blocking"
                print(f"{verdict}: seed {outcome.seed} violates {outcome.violation}", flush=True)
                if outcome.is_blocking and not arguments.keep_going:
                    break
            now_s = time.monotonic()
            if now_s >= ends_s:
                break
            if now_s - shown_s >= _PROGRESS_EVERY_S:
                shown_s = now_s
                pace = totals.seeds / (now_s - started_s)
                print(f"{totals.seeds} {self.noun}, {len(failures)} violated, {pace:.1f} a second", flush=True)
        print(totals.text(self.noun))
        blocking = [outcome for outcome in failures if outcome.is_blocking]
        if blocking:
            print(self.report(blocking[0]))
        print(
            f"seeds {arguments.first} to {last}: {len(failures)} violated, "
            f"{len(blocking)} blocking, {len(failures) - len(blocking)} not blocking"
        )
        return 1 if blocking else 0


def _result(seed: int, violation: str, trace: Trace) -> str:
    return f"seed {seed} {f'violates {violation}' if violation else 'holds'}\ntrace {trace.digest}"


def _raise_timeout(*_: object) -> NoReturn:
    raise TimeoutError(f"the schedule did not end within {_ENDS_WITHIN_S} s of CPU time")
