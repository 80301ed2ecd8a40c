"""Runs a program on stores and clients of two releases, and finds the steps whose outcomes differ."""

import json
import os
import re
import runpy
import select
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from tests.integration.oracle.programs import Interface, Program, Step

_PATIENCE_S = 300


class Runner:
    """A process of `runner.py` with the package in `root`. It exits with its nodes when its input closes."""

    def __init__(self, stack: ExitStack, root: Path, release: str) -> None:
        self.release = release
        self._root = root
        command = [sys.executable, "-P", str(Path(__file__).with_name("runner.py"))]
        environment = os.environ | {"PYTHONPATH": str(root), "PYTHONHASHSEED": "0"}
        self._process = stack.enter_context(
            subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.push(lambda failure, *_: self._process.kill() if failure else None)  # its step may never return
        assert Path(self.ask("package")).is_relative_to(root)

    def ask(self, *request: object) -> Any:
        assert self._process.stdout is not None
        print(json.dumps(request), file=self._process.stdin, flush=True)
        is_ready, _, _ = select.select([self._process.stdout], [], [], _PATIENCE_S)
        reply = is_ready and self._process.stdout.readline()
        assert reply, f"the runner of the {self.release} release hangs or has failed at {request}"
        return json.loads(reply)

    def interface(self) -> Interface:
        return Interface(self.ask("signatures"), runpy.run_path(str(self._root / "gimmal" / "wire" / "limits.py")))


class Setup(NamedTuple):
    """A node of the release `nodes`, which is "old" or "new", and two clients."""

    nodes: str
    address: str
    level: int
    clients: Sequence[Runner]

    def __str__(self) -> str:
        clients = ", ".join(f"client {number} {one.release}" for number, one in enumerate(self.clients))
        return f"{self.nodes} node at level {self.level}, {clients}"

    def run(self, program: Program) -> list[str]:
        """Return the outcome of each step."""
        used = [self.clients[number] for number in sorted({step.client for step in program.steps})]
        for client in used:
            client.ask("begin", self.address, program.kind)
        outcomes = [self.clients[step.client].ask("step", step.name, step.call, step.probes) for step in program.steps]
        for client in used:
            client.ask("end")
        return outcomes


@contextmanager
def setups(old_root: Path, new_root: Path, directory: Path) -> Iterator[list[Setup]]:
    """Yield the old release alone, the new one alone, and the stages of an upgrade with a client of each."""
    with ExitStack() as stack:
        old = [Runner(stack, old_root, "old") for _ in range(2)]
        new = [Runner(stack, new_root, "new") for _ in range(2)]
        mixed = [old[0], new[1]]
        old_node, new_node = old[0].ask("start_node", None), new[0].ask("start_node", None)
        # A new cluster has the highest level. An upgraded one keeps that of its data.
        old[0].ask("stop_node", old[0].ask("start_node", str(directory))[0])
        upgraded_node = new[0].ask("start_node", str(directory))
        assert upgraded_node[1] == old_node[1]
        yield [
            Setup("old", *old_node, old),
            Setup("new", *new_node, new),
            Setup("old", *old_node, mixed),
            Setup("new", *upgraded_node, mixed),
            Setup("new", *new_node, mixed),
        ]


class Difference(NamedTuple):
    """A step whose outcome is `old` with the old release alone, and `new` in `setup`."""

    setup: Setup
    program: Program
    step: Step
    old: str
    new: str

    @property
    def client(self) -> str:
        """The release that has made the call: "old" or "new"."""
        return self.setup.clients[self.step.client].release

    @property
    def kind(self) -> tuple[str, ...]:
        """What similar differences have in common: the words in only one outcome, or else the last method."""
        old, new = (set(re.findall(r"[^\W\d]{2,}", outcome)) for outcome in (self.old, self.new))
        methods = re.findall(r"\.(\w+)\(", self.step.call)[-1:]
        if "raises" in old | new:
            return *methods, *re.findall(r"raises \w+", f"{self.old} {self.new}")
        return tuple(sorted(old ^ new) or methods)

    def __str__(self) -> str:
        lines = [f"program {self.program.name}, values of type {self.program.kind}, {self.setup}:"]
        for step in self.program.steps[: self.program.steps.index(self.step) + 1]:
            lines.append(f"    {step.name} = {step.call}  # client {step.client}")
        equal = sum(takewhile(bool, map(str.__eq__, self.old, self.new)))
        start = max(0, equal - 200)
        lines.append(f"  outcome: {' | '.join([self.step.name, *self.step.probes])}")
        for release, text in (("old", self.old), ("new", self.new)):
            lines.append(f"  {release}: {'...' if start else ''}{text[start : start + 500]}")
        return "\n".join(lines)


def differences(setup: Setup, program: Program, old: Sequence[str], new: Sequence[str]) -> Iterator[Difference]:
    """Yield the steps with different outcomes, until the others may merely follow from these."""
    differing: set[str] = set()
    for step, before, after in zip(program.steps, old, new, strict=True):
        if differing & set(re.findall(r"\w+", step.call)):
            return
        if before != after:
            yield Difference(setup, program, step, before, after)
            differing.add(step.name)
            has_other_state = before.partition(" | ")[2] != after.partition(" | ")[2]
            if has_other_state or before.startswith("raises") != after.startswith("raises"):  # probes do not see all
                return


def shortened(difference: Difference, reference: Setup, counts: Callable[[Difference], bool]) -> Difference | None:
    """Return a difference with only the steps that it needs, or None if it does not happen again."""

    def again(steps: Sequence[Step]) -> Difference | None:
        program = difference.program._replace(steps=steps)
        found = differences(difference.setup, program, reference.run(program), difference.setup.run(program))
        return next((one for one in found if one.step == difference.step and counts(one)), None)

    earlier = difference.program.steps[: difference.program.steps.index(difference.step)]
    shortest = again([*earlier, difference.step])
    for step in reversed(earlier):
        if shortest and not any(re.search(rf"\b{step.name}\b", one.call) for one in shortest.program.steps):
            shortest = again([one for one in shortest.program.steps if one != step]) or shortest
    return shortest
