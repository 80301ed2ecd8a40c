"""Turns any read of keys into one that also returns their stamps (`gimmal.store.transactions.stamps`).

found = yield stamped(commands.ttl(key, "linearizable"))
draft.depend_on(found.checks)
seconds = found.result()
"""

from collections.abc import Iterable
from typing import Any, Generic, NamedTuple, TypeVar

from gimmal.client.arguments import name_text
from gimmal.client.core.calls import Call
from gimmal.client.core.retry import ACTION_BY_REFUSAL, UNKNOWN_REFUSAL
from gimmal.store.transactions.stamps import EXACT_CHECK, STAMPED, VALIDATE, StampedResult
from gimmal.types import Command
from gimmal.wire.commands import keys_of, name_of

T = TypeVar("T")


class Stamped(NamedTuple, Generic[T]):
    """The replies to a stamped `read`, one for each of its parts."""

    read: Call[T]
    replies: list[StampedResult]

    @property
    def checks(self) -> list[tuple[int, Command]]:
        """(partition, step) for each key of the read: the step requires that the key is still as the read found it."""
        return [
            (partition, (EXACT_CHECK, key, *stamp))
            for (partition, command), (stamps, _, _) in zip(self.read.parts, self.replies, strict=True)
            for key, stamp in zip(keys_of(command), stamps, strict=True)
        ]

    def result(self) -> T:
        """Return the result of the read, or raise its error. An error such as `WrongType` depends on `checks` too."""
        results: list[Any] = [result for _, _, result in self.replies]
        for (_, command), (_, refusal, _), reason in zip(self.read.parts, self.replies, results, strict=True):
            if refusal:
                _, kind = ACTION_BY_REFUSAL.get(refusal, UNKNOWN_REFUSAL)
                raise kind(f"{name_of(command)} {name_text(command[1])!r}: {reason.decode(errors='replace')}")
        return self.read.decode(results)


def stamped(read: Call[T]) -> Call[Stamped[T]]:
    """Return the call to send in place of a read. Each partition takes its result and its stamps from one state."""
    parts = [(partition, (STAMPED[command[0]], *command[1:])) for partition, command in read.parts]
    return Call(parts, lambda replies: Stamped(read, replies))


def validation(checks: Iterable[tuple[int, Command]]) -> Call[bool]:
    """Return the call for whether `Stamped.checks` still hold. It locks nothing, and takes no entry of a log.

    If they do, each key was unchanged from its read until this call. So all reads were right when the call began.
    """
    rows_by_partition: dict[int, list[Any]] = {}
    for partition, (_, *row) in checks:
        rows_by_partition.setdefault(partition, []).extend(row)
    return Call([(partition, (VALIDATE, tuple(rows))) for partition, rows in rows_by_partition.items()], all)
