"""All fuzzers, by name.

A fuzzer is a function `case(rng, note)`. It makes one input from `rng` and passes it to the product. It returns how
often each outcome occurred, such as "accepted" or the class of a clear error. Any exception that leaves it is a
failure. `note` records a line for the report of a failure.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final, TypeAlias

from tests.changes import Change, changed
from tests.fuzz import access_file, backups, commands, data_directory, json_lines
from tests.sim.replication.trace import Trace
from tests.sim.schedules import Schedules

Case: TypeAlias = Callable[[Random, Callable[[str], None]], Counter[str]]


@dataclass(frozen=True)
class Fuzzer:
    """One fuzzer. `make test-all` runs its first `quick_count` cases, which may take 2 s."""

    case: Case
    quick_count: int

    def play(self, seed: int, trace: Trace | None, changes: tuple[Change, ...]) -> Counter[str]:
        with changed(changes):
            return self.case(Random(seed), lambda text: None if trace is None else trace.add(0.0, text))


FUZZERS: Final = {
    "access": Fuzzer(access_file.case, quick_count=200),
    "backups": Fuzzer(backups.case, quick_count=100),
    "import": Fuzzer(json_lines.case, quick_count=500),
    "commands": Fuzzer(commands.case, quick_count=10),
    "log": Fuzzer(data_directory.log_case, quick_count=30),
    "journal": Fuzzer(data_directory.journal_case, quick_count=30),
}


def cases_of(name: str) -> Schedules[Trace]:
    """Return the cases of a fuzzer, one for each seed."""
    return Schedules(f"tests.fuzz {name}", FUZZERS[name].play, Trace, noun="cases")
