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
    """Where a function was defined.

    For a function in a file, `run` is the same object for all functions of one run of that file. Nothing tells the runs
    of a cell apart, so there `run` is the function's code: a loop reuses the code, and a new run compiles it again.
    """

    name: str  # with its module; empty for a lambda or a nested function, because others can have the same name
    run: object
    cell: str = ""  # the name of its cell, which changes with the text of the cell; empty in a file
    line: int = 0

    def redefines(self, earlier: "Origin") -> bool:
        """Return whether this is the same function as an earlier one, from another run of its code."""
        if self.cell and self.cell == earlier.cell and self.line != earlier.line:
            return False  # one cell has both definitions
        return bool(self.name) and self.name == earlier.name and self.run is not earlier.run


def origin_of(function: Callable[..., Any]) -> Origin:
    """Return the origin of a function. Call this when it is defined, because a reload changes the module's globals."""
    function = inspect.unwrap(function)
    if not inspect.isfunction(function) or "<" in function.__qualname__:
        return Origin("", None)
    name, code, variables = f"{function.__module__}.{function.__qualname__}", function.__code__, function.__globals__
    if function.__module__ == "__main__" and code.co_filename != variables.get("__file__"):
        return Origin(name, code, code.co_filename, code.co_firstlineno)
    return Origin(name, variables.get("__spec__"))  # a reload gives a module a new spec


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
