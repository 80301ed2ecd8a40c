"""The table of the meta group's commands, and their results. `gimmal.cluster.meta.commands` describes the rows."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple, TypeAlias

from gimmal.cluster.meta.state import MetaState
from gimmal.types import Command
from gimmal.version import OLDEST_LEVEL
from gimmal.wire.schema import Shape


class Outcome(IntEnum):
    """The outcome of a request. The numbers are part of the protocol: new ones are appended, old ones never change."""

    DONE = 0
    REFUSED = 1  # the text gives the reason; the same request may succeed later
    NOT_LEADER = 2  # retry with the leader that the reply names, or with another node
    MALFORMED = 3
    UNDECIDED = 4  # the leader was deposed before the entry committed: it may still commit; retry


class Result(NamedTuple):
    """The result of a command: an outcome, the number that the command returns, and a text for operators."""

    outcome: Outcome
    value: int = 0
    text: str = ""


DONE: Final = Result(Outcome.DONE)


def refused(reason: str) -> Result:
    return Result(Outcome.REFUSED, 0, reason)


Handler: TypeAlias = Callable[[MetaState, int, Command], Result]
"""Applies the command of the entry at a log index."""


class Proposer(Enum):
    """Who may propose a command. Each may also propose the commands of those below it."""

    LEADER = auto()  # of the meta group
    NODE = auto()  # sends it to the leader
    OPERATOR = auto()  # sends it to any node, which forwards it to the leader


@dataclass(slots=True)
class Spec:
    """The row of a command. `arguments` is the shape of the command without its code, `level` its feature level."""

    name: str
    handler: Handler
    proposer: Proposer
    arguments: Shape
    level: int


COMMANDS: Final[dict[int, Spec]] = {}


def define(
    code: int, name: str, handler: Handler, proposer: Proposer, arguments: Shape, *, since: int = OLDEST_LEVEL
) -> int:
    assert code not in COMMANDS, "each code has one command"
    COMMANDS[code] = Spec(name, handler, proposer, arguments, since)
    return code


def is_distinct(items: Sequence[object]) -> bool:
    return len(set(items)) == len(items)
