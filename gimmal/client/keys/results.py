"""Stores the result of a cached function so that it returns equal, and with the same types.

The stored form is a msgpack list: the result, and a map of notes if it needs any.

| note | meaning |
|---|---|
| `tuples` | one byte for each list in the result, depth first: 1 if it was a tuple |
| `typed` | the result has other types than plain ones, and pydantic builds them from the return annotation |
| `omitted` | as in `CallId` |

Each result is read back before it is stored. So whatever the annotation or the serializer does, a hit never differs
from the miss: the caller gets an error instead. It also gets one for a result that contradicts the return annotation.
"""

import dataclasses
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from types import SimpleNamespace
from typing import Any, Final, get_type_hints

from gimmal.client.keys.annotations import Check, check_for
from gimmal.client.keys.identity import signature_of
from gimmal.client.typed import ValueType, is_object, value_type
from gimmal.client.values import Values
from gimmal.errors import TooLarge, TypeMismatch
from gimmal.wire import limits

_LIST_OF_ONE: Final = b"\x91"  # in msgpack; no serializer sees it, so no result looks like a placeholder
_LIST_OF_TWO: Final = b"\x92"
_MSGPACK: Final = Values()


def is_result(stored: bytes) -> bool:
    """Return whether the value of an entry is a result."""
    return stored.startswith((_LIST_OF_ONE, _LIST_OF_TWO))


class Results:
    """Encodes and decodes the results of one function. `name` is for errors."""

    def __init__(self, function: Callable[..., Any], name: str, values: Values) -> None:
        self._function = function
        self._name = name
        self._values = values

    def encode(self, result: Any, omitted: list[str]) -> bytes:
        """Return the stored form of a result. Raises TypeError if it would change, and the errors of `Values`."""
        if not self._fits(result):
            raise self._refusal(result, f"it does not fit the return annotation {self._annotation!r}")
        notes: dict[str, Any] = {"omitted": omitted} if omitted else {}
        with suppress(TypeError, RecursionError):
            return self._encode_exactly(result, result, notes)
        try:
            plain = self._type.dump(result, as_json=self._values.has_serializer)
            return self._encode_exactly(result, plain, {**notes, "typed": True})
        except (TypeError, RecursionError) as reason:
            raise self._refusal(result, str(reason)) from reason

    def decode(self, stored: bytes) -> tuple[Any, list[str]]:
        """Return a result, and the parameters that its call has omitted. Raises what a serializer or a type raises."""
        encoded, *more = _MSGPACK.decode(stored)
        notes = more[0] if more else {}
        result = self._values.deserialize(encoded)
        if "tuples" in notes:
            result = _with_tuples(result, iter(notes["tuples"]))
        if "typed" in notes:
            result = self._type.load(result)
        elif not self._fits(result):  # the function had another annotation when this was stored
            raise TypeMismatch(f"a {type(result).__name__} does not fit the return annotation {self._annotation!r}")
        return result, notes.get("omitted", [])

    def _refusal(self, result: Any, reason: str) -> TypeError:
        return TypeError(f"cannot cache the {type(result).__name__} that {self._name} returned: {reason}")

    def _encode_exactly(self, result: Any, plain: Any, notes: dict[str, Any]) -> bytes:
        encoded = self._values.encode(plain)
        if any(tuples := bytes(_are_tuples(plain))):
            notes = {**notes, "tuples": tuples}
        stored = _LIST_OF_TWO + encoded + _MSGPACK.encode(notes) if notes else _LIST_OF_ONE + encoded
        if len(stored) > limits.VALUE_BYTES_MAX:
            raise TooLarge(
                f"the result of {self._name} takes {len(stored)} bytes; the limit is {limits.VALUE_BYTES_MAX}"
            )
        try:
            read_back, _ = self.decode(stored)
        except TypeMismatch as mismatch:
            raise TypeError(str(mismatch)) from None
        _check_same(result, read_back)
        return stored

    @property
    def _annotation(self) -> Any:
        return signature_of(self._function).return_annotation

    def _resolved(self, *, include_extras: bool) -> Any:
        """Return the annotation with its names resolved. Not before a call: it may name a class defined later."""
        if self._annotation is inspect.Signature.empty:
            raise TypeError("it would not return as it is. Return plain values, or annotate the type of the result")
        variables = getattr(inspect.unwrap(getattr(self._function, "func", self._function)), "__globals__", {})
        only_result = SimpleNamespace(__annotations__={"return": self._annotation})  # the others need not exist
        try:
            return get_type_hints(only_result, variables, include_extras=include_extras)["return"]
        except (NameError, AttributeError, SyntaxError) as reason:
            raise TypeError(f"its annotation cannot be resolved: {reason}") from None

    @cached_property
    def _type(self) -> ValueType:
        return value_type(self._resolved(include_extras=True))

    @cached_property
    def _fits(self) -> Check:
        try:
            return check_for(self._resolved(include_extras=False))
        except TypeError:  # there is no annotation, or only type checkers import its names
            return check_for(Any)


def _are_tuples(value: Any) -> Iterator[bool]:
    """Yield for each list and tuple in a value, depth first, whether it is a tuple."""
    if type(value) in (list, tuple):
        yield type(value) is tuple
    elif type(value) is dict:
        value = value.values()
    else:
        return
    for inner in value:
        yield from _are_tuples(inner)


def _with_tuples(value: Any, are_tuples: Iterator[int]) -> Any:
    if type(value) in (list, tuple):
        kind = tuple if next(are_tuples, 0) else list
        return kind([_with_tuples(inner, are_tuples) for inner in value])
    if type(value) is dict:
        return {key: _with_tuples(inner, are_tuples) for key, inner in value.items()}
    return value


def _check_same(result: Any, read_back: Any) -> None:
    """Raise TypeError unless a result and its copy are equal and have the same types, in all their parts."""
    kind = type(result)
    if type(read_back) is not kind and (kind, type(read_back)) != (int, float):  # an int is valid as a float
        raise TypeError(f"a {kind.__name__} in it would return as {type(read_back).__name__}")
    parts, copies = _parts_of(result), _parts_of(read_back)
    if parts is not None and copies is not None:
        is_changed = len(parts) != len(copies)
        for part, copy in zip(parts, copies, strict=False):
            _check_same(part, copy)
    else:
        is_changed = _is_unequal(result, read_back)
    if is_changed:
        raise TypeError(f"a {kind.__name__} in it would return with another value")


def _is_unequal(result: Any, read_back: Any) -> bool:
    """Return whether two values are known to differ. NaN, arrays and objects without `__eq__` cannot tell."""
    can_tell = read_back.__eq__(result) is not NotImplemented and (result == result) is True  # noqa: PLR0124
    return can_tell and result != read_back


def _parts_of(value: Any) -> list[Any] | tuple[Any, ...] | None:
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return sorted(value.items(), key=lambda item: repr(item[0]))  # a TypedDict or a serializer may reorder them
    if dataclasses.is_dataclass(type(value)):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    if is_object(value):
        return [list(value), value.__pydantic_private__]
    return None
