"""Visits every state of a small model. The search is breadth first, so a violation comes with its shortest trace."""

from collections import deque
from collections.abc import Hashable, Iterator
from typing import Protocol, Self

from tests.sim.violation import Violation


class State(Protocol):
    """A state of a model, whose decisions are made by the code of the product."""

    def key(self) -> Hashable:
        """Return a value that is equal for states with the same future."""

    def successors(self) -> Iterator[tuple[str, Self]]:
        """Yield each event that can happen, with the state after it. Raises Violation if this state is wrong."""


def explore(start: State) -> int:
    """Visit all states that can follow `start`, and return their number.

    Raises:
        Violation: a state is wrong; with the events that lead to it.
    """
    seen = {start.key()}
    waiting: deque[tuple[State, tuple[str, ...]]] = deque([(start, ())])
    while waiting:
        state, events = waiting.popleft()
        try:
            for event, successor in state.successors():
                if (key := successor.key()) not in seen:
                    seen.add(key)
                    waiting.append((successor, (*events, event)))
        except Violation as violation:
            raise Violation(violation.check, f"{violation.text}, after: {'; '.join(events)}") from None
    return len(seen)
