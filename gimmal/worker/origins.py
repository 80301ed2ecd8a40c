"""Tells whether a function is a new definition of one that an app has already registered.

When the cell of a notebook runs again, or a module is reloaded, its decorators run again with the same `App`. The new
job, hook or lifespan then has to replace the old one. But two functions of the same name in one run of a file are
different functions, and neither may silently replace the other.
"""

import inspect
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

T = TypeVar("T")


class Origin(NamedTuple):
    """Where a function was defined. `run` is the same object for all functions of one run of a file."""

    name: str  # with its module; empty for a lambda or a nested function, because others can have the same name
    run: object

    def redefines(self, earlier: "Origin") -> bool:
        """Return whether this is the same function as an earlier one, from another run of its code."""
        return bool(self.name) and self.name == earlier.name and self.run is not earlier.run


def origin_of(function: Callable[..., Any]) -> Origin:
    """Return the origin of a function. Call this when it is defined, because a reload changes the module's globals."""
    function = inspect.unwrap(function)
    if not inspect.isfunction(function) or "<" in function.__qualname__:
        return Origin("", None)
    variables = function.__globals__
    is_typed_in = function.__module__ == "__main__" and function.__code__.co_filename != variables.get("__file__")
    # A reload gives a module a new spec. Nothing tells the runs of a cell apart, so each definition counts as a run.
    run = object() if is_typed_in else variables.get("__spec__")
    return Origin(f"{function.__module__}.{function.__qualname__}", run)


class Registrations(Generic[T]):
    """The hooks or the lifespans of an app. `items` stays the same list, in the order of their first definitions."""

    def __init__(self) -> None:
        self.items: list[T] = []
        self._origins: list[Origin] = []

    def add(self, item: T, origin: Origin) -> None:
        """Append an item, or put it in the place of its earlier definition."""
        for index, earlier in enumerate(self._origins):
            if origin.redefines(earlier):
                self.items[index], self._origins[index] = item, origin
                return
        self.items.append(item)
        self._origins.append(origin)
