"""Shapes: the type and the range of a value that arrives from another process.

A command or a message declares the shapes of its parts once. Its check is derived from them, and tests generate valid
and invalid examples from them. Types are compared exactly: `True` is not an integer, and a list is not a tuple.
"""

from typing import Any, Final

from gimmal.wire import limits

_ITEM_BYTES: Final = 64
"""The approximate memory of an item of a tuple besides its content."""


class Shape:
    """A set of values."""

    def accepts(self, value: object) -> bool:
        """Return whether the value has this shape. No value raises an error."""
        raise NotImplementedError

    def size_bytes(self, value: Any) -> int:
        """Return the approximate memory of the parts of an accepted value that have no fixed size."""
        return 0


class Bytes(Shape):
    """A byte string with a length from `low` to `high`."""

    def __init__(self, low: int, high: int) -> None:
        self.low = low
        self.high = high

    def accepts(self, value: object) -> bool:
        return type(value) is bytes and self.low <= len(value) <= self.high

    def size_bytes(self, value: Any) -> int:
        return len(value)


class Int(Shape):
    """An integer from `low` to `high`."""

    def __init__(self, low: int, high: int) -> None:
        self.low = low
        self.high = high

    def accepts(self, value: object) -> bool:
        return type(value) is int and self.low <= value <= self.high


class Bool(Shape):
    """True or False."""

    def accepts(self, value: object) -> bool:
        return type(value) is bool


class Maybe(Shape):
    """None, or a value of another shape."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape

    def accepts(self, value: object) -> bool:
        return value is None or self.shape.accepts(value)

    def size_bytes(self, value: Any) -> int:
        return 0 if value is None else self.shape.size_bytes(value)


class Row(Shape):
    """A tuple with one value for each shape."""

    def __init__(self, *shapes: Shape) -> None:
        self.shapes = list(shapes)

    def accepts(self, value: object) -> bool:
        if type(value) is not tuple or len(value) != len(self.shapes):
            return False
        index = 0
        for shape in self.shapes:  # `zip` and `all` take twice as long
            if not shape.accepts(value[index]):
                return False
            index += 1  # noqa: SIM113
        return True

    def size_bytes(self, value: Any) -> int:
        return sum([shape.size_bytes(item) for shape, item in zip(self.shapes, value, strict=True)])


class Many(Shape):
    """From `low` to `high` repetitions of the shapes in one flat tuple, such as key, value, key, value."""

    def __init__(self, *shapes: Shape, low: int = 1, high: int) -> None:
        self.shapes = list(shapes)
        self.low = low
        self.high = high

    def accepts(self, value: object) -> bool:
        width = len(self.shapes)
        if type(value) is not tuple or len(value) % width or not self.low <= len(value) // width <= self.high:
            return False
        for column, shape in enumerate(self.shapes):
            for item in value[column::width]:
                if not shape.accepts(item):
                    return False
        return True

    def size_bytes(self, value: Any) -> int:
        size_bytes, width = _ITEM_BYTES * len(value), len(self.shapes)
        for column, shape in enumerate(self.shapes):
            size_bytes += sum(map(len if type(shape) is Bytes else shape.size_bytes, value[column::width]))
        return size_bytes


BOOL: Final = Bool()
NATURAL: Final = Int(0, limits.INTEGER_MAX)
POSITIVE: Final = Int(1, limits.INTEGER_MAX)
