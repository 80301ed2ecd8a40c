"""Serializes the result of a cached function, so that a cache hit returns an equal value with the same types.

The stored form is a msgpack list: the result, and a map of notes if it needs any.

| note | meaning |
|---|---|
| `tuples` | one byte for each list in the result, depth first: 1 if it was a tuple |
| `typed` | the result has other types than plain ones, and pydantic builds them from the return annotation |
| `fields` | the fields of the objects in the result, so that a reader notices if its classes have further ones |
| `omitted`, `form` | what tells its call from others with the same key (`CallId.variant`) |

A cache hit must return the same as the call that computed the result. So the encoder decodes each result again, and
refuses to store it if the annotation or the serializer has changed it. It also refuses a result that does not fit the
function's return annotation.
"""

import inspect
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import Any, Final

from gimmal.client.cached.annotations import Check, check_for
from gimmal.client.cached.identity import VARIANT_NOTES
from gimmal.client.values.encoding import Values, encode_copy, with_simplified_retry
from gimmal.client.values.objects import check_unchanged, field_names, refuse_iterators
from gimmal.client.values.plain import Copier, is_array_type
from gimmal.client.values.typed import ValueType, storable, value_type
from gimmal.errors import TooLarge, TypeMismatch
from gimmal.system.signatures import evaluate, signature_of
from gimmal.wire import limits

_LIST_OF_ONE: Final = b"\x91"  # in msgpack; no serializer sees it, so no result looks like a placeholder
_LIST_OF_TWO: Final = b"\x92"
_MSGPACK: Final = Values().with_notes()


def is_result(stored: bytes, offset: int = 0) -> bool:
    """Return whether the value of an entry, which begins at `offset`, is a result."""
    return stored.startswith((_LIST_OF_ONE, _LIST_OF_TWO), offset)


class Results:
    """Encodes and decodes the results of one function. `name` is for errors."""

    def __init__(self, function: Callable[..., Any], name: str, values: Values) -> None:
        self._function = function
        self._name = name
        self._values = values

    def encode(self, result: Any, variant: dict[str, Any]) -> bytes:
        """Return the stored form of a result. Raises TypeError if it would change, and the errors of `Values`."""
        try:
            return with_simplified_retry(partial(self._encode, variant), result, keeps_types=True)
        except (TypeError, RecursionError) as reason:
            name = type(result).__name__
            raise TypeError(f"cannot cache the {name} that {self._name} returned: {reason}") from reason

    def _encode(self, notes: dict[str, Any], result: Any) -> bytes:
        if not self._fits(result):
            raise TypeError(f"it does not fit the return annotation {self._annotation!r}")
        try:
            return self._encode_exactly(result, result, Copier(), notes)
        except (TypeError, RecursionError) as reason:
            if self._annotation is inspect.Signature.empty:
                advice = "" if is_array_type(type(result)) else ". Return plain values, or annotate the result's type"
                raise TypeError(f"{reason}{advice}") from None
        refuse_iterators(result)  # the caller still gets this result
        dumped = self._type.dump(result, as_json=self._values.has_serializer)
        return self._encode_exactly(result, dumped, Copier(storable), {**notes, "typed": True})

    def decode(self, stored: bytes) -> tuple[Any, dict[str, Any]]:
        """Return a result, and the variant of its call. Raises what a serializer or a type raises."""
        result, notes = self._read(stored)
        if self._may_have_objects(notes) and (missing := field_names(result).difference(notes.get("fields", ()))):
            raise TypeMismatch(f"it was stored without {', '.join(sorted(missing))}")  # a default would be made up
        return result, {name: notes[name] for name in VARIANT_NOTES if name in notes}

    def _read(self, stored: bytes) -> tuple[Any, dict[str, Any]]:
        encoded, *more = _MSGPACK.decode(stored)
        notes = more[0] if more else {}
        result = self._values.deserialize(encoded)
        if "tuples" in notes:
            result = _with_tuples(result, iter(notes["tuples"]))
        if "typed" in notes:
            result = self._type.load(result)
        elif not self._fits(result):  # the function had another annotation when this was stored
            raise TypeMismatch(f"a {type(result).__name__} does not fit the return annotation {self._annotation!r}")
        return result, notes

    def _may_have_objects(self, notes: dict[str, Any]) -> bool:
        return "typed" in notes or self._values.has_serializer

    def _encode_exactly(self, result: Any, dumped: Any, copier: Copier, notes: dict[str, Any]) -> bytes:
        if self._values.has_serializer:
            plain, encoded = dumped, self._values.encode(dumped)
        else:
            plain = copier.copy(dumped)
            encoded = encode_copy(copier, plain)
        if (copier.has_tuples or self._values.has_serializer) and any(tuples := bytes(_are_tuples(plain))):
            notes = {**notes, "tuples": tuples}
        if self._may_have_objects(notes) and (fields := field_names(result)):
            notes = {**notes, "fields": sorted(fields)}
        stored = _LIST_OF_TWO + encoded + _MSGPACK.encode(notes) if notes else _LIST_OF_ONE + encoded
        if len(stored) > limits.VALUE_BYTES_MAX:
            raise TooLarge(
                f"the result of {self._name} takes {len(stored)} bytes; the limit is {limits.VALUE_BYTES_MAX}"
            )
        try:
            read_back, _ = self._read(stored)
        except TypeMismatch as mismatch:
            way_out = self._type.way_out(result) if "typed" in notes else ""
            raise TypeError(f"{mismatch}{way_out}") from None
        check_unchanged(result, read_back, same_types=True)
        return stored

    @property
    def _annotation(self) -> Any:
        return signature_of(self._function).return_annotation

    def _resolved(self, *, include_extras: bool) -> Any:
        """Return the annotation with its names resolved. Not before a call: it may name a class defined later."""
        if self._annotation is inspect.Signature.empty:
            raise TypeError("it has no annotation")
        try:
            return evaluate(self._annotation, self._function, include_extras=include_extras)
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
