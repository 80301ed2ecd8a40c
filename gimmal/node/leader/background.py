"""Spreads long jobs over many turns of a node's loop, such as a new leader's pass over all keys of a partition."""

import math
from collections import deque
from collections.abc import Iterator
from itertools import islice

from gimmal.node.leader.leadership import Leadership

STEPS_PER_TURN = 4_096
"""A step handles one key or message, in a microsecond or a few."""


class TurnBudget:
    """A limit on the steps of one turn. It renews itself, so it also works for a component that sleeps."""

    def __init__(self, leadership: Leadership, steps_max: int) -> None:
        self._leadership = leadership
        self._steps_max = steps_max
        self._turn = 0  # in which `_left` was changed last
        self._left = steps_max

    @property
    def left(self) -> int:
        """How many more steps this turn may take; negative if the last piece of work has exceeded the limit."""
        return self._left if self._turn == self._leadership.turn else self._steps_max

    def spend(self, steps: int) -> None:
        """Count steps of this turn."""
        if self._turn != self._leadership.turn:
            self._turn, self._left = self._leadership.turn, self._steps_max
        self._left -= steps


class BackgroundWork:
    """The jobs of one component, which run one after the other. A job is an iterator that yields after each step.

    The state of a partition changes between two turns, and its leadership may end. A job has to expect both.
    """

    def __init__(self) -> None:
        self._jobs: deque[Iterator[object]] = deque()

    @property
    def is_done(self) -> bool:
        """Whether all jobs have ended."""
        return not self._jobs

    def add(self, job: Iterator[object]) -> None:
        """Add a job behind all others."""
        self._jobs.append(job)

    def next_deadline(self) -> float:
        """Return when to call `run_turn`: at once, or never."""
        return -math.inf if self._jobs else math.inf

    def run_turn(self) -> None:
        """Run the steps of one turn."""
        self.run(STEPS_PER_TURN)

    def run(self, count: int) -> None:
        """Run at most `count` steps."""
        while self._jobs and count > 0:
            count -= len(list(islice(self._jobs[0], count)))
            if count:
                self._jobs.popleft()
