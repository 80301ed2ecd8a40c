"""Ablations: rules of the product that tests can disable, and the simulator whose schedules must detect that."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from tests.changes import Change

RECOVERY: Final = "recovery"
"""The check that the cluster recovers after all faults. Its violation is a loss of liveness, not of data."""


@dataclass(frozen=True)
class Ablation:
    """A rule that can be disabled. Its transcript, in `tests/transcripts`, has another output then."""

    title: str
    changes: tuple[Change, ...]
    transcript: str = ""


class Outcome(Protocol):
    """The result of a schedule: the violated check (empty if none) and the violation."""

    @property
    def check(self) -> str: ...
    @property
    def violation(self) -> str: ...


class Registry(NamedTuple):
    """Rules that the schedules of one simulator check. `run_one` runs the schedule of a seed without some rules."""

    title: str
    ablations: tuple[Ablation, ...]
    run_one: Callable[[int, tuple[Change, ...]], Outcome]
