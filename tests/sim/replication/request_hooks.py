"""Hooks at the receipt of a write. The product decides nothing there; mutants replace these functions to do so."""

from typing import Any, Final, Protocol

from gimmal.replication.replica import Replica
from tests.harness.cluster import meta_states

NOTHING: Final = object()
SILENCE: Final = object()


class Attempt(Protocol):
    """An attempt at an operation of a session."""

    @property
    def partition(self) -> int: ...
    @property
    def session(self) -> int: ...
    @property
    def number(self) -> int: ...


Memory = dict[tuple[int, int, int], object]
"""Replies that a node remembers, by (partition, session, number)."""


def known_reply(memory: Memory, replica: Replica, request: Attempt) -> Any:
    """Return a reply without an entry in the log, NOTHING to append the operation, or SILENCE to ignore it."""
    return NOTHING


def on_result(memory: Memory, request: Attempt, result: Any) -> None:
    """Handle the reply of a leader."""


def registration(name: str, process_number: int) -> tuple[Any, ...]:
    """Return the registration of a node's process, as a tree."""
    return tuple(meta_states.registration(name, process_number))
