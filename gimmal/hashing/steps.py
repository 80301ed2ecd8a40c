"""Lets a long placement computation yield every few milliseconds, so that it does not block a node's event loop."""

from collections.abc import Generator
from typing import Final, TypeAlias, TypeVar

_Result = TypeVar("_Result")

Steps: TypeAlias = Generator[None, None, _Result]
"""A computation that yields after each step of a few milliseconds, and returns its result."""

WORK_PER_STEP: Final = 1_000
"""The number of inner loops between two yields: 1 to 5 ms."""


def run(steps: Steps[_Result]) -> _Result:
    """Run a computation to its end without a pause; return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: _Result = stop.value
            return result
