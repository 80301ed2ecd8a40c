"""Copies what an application passes into a *plain value*, which has only the exact types that gimmal stores.

The copy is checked while it is made, and only the copy is encoded. So each container is read once: neither a subclass
whose methods disagree, nor a thread that changes the original meanwhile, can make the stored bytes malformed.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from itertools import islice
from typing import Any, Final

from gimmal.errors import IntegerOverflow, TooLarge
from gimmal.wire import limits
from gimmal.wire.codec import is_extension
from gimmal.wire.extensions import EXTENSION_TYPES

SCALARS: Final[frozenset[type]] = frozenset([str, bytes, int, float, bool, type(None), *EXTENSION_TYPES])
CONTAINERS: Final[tuple[type, ...]] = (dict, list, tuple)

ARRAY_ADVICE: Final = "use array.tolist(), or for a large array the bytes that numpy.save writes to an io.BytesIO"

_KEY_TYPES: Final[tuple[type, ...]] = (str, bytes, int, *EXTENSION_TYPES)
_KEY_NAMES: Final = "str, bytes, int, datetime, date, time, timedelta, UUID and Decimal"
_ADVICE: Final = (
    f"Supported are None, bool, float, {_KEY_NAMES}, also in lists, tuples and dicts. Dataclasses and pydantic models "
    "are stored too, and return with type=. For other types, pass serializer= to connect or open"
)
_CONVERSION_BY_ATTRIBUTE: Final = {
    "model_dump": "value.model_dump(warnings=False)",
    "__attrs_attrs__": "attrs.asdict(value)",
    "__struct_fields__": "msgspec.structs.asdict(value)",
    "getlist": "{name: value.getlist(name) for name in value}",  # its `to_dict` has one value of each field
    "iterrows": "value.to_dict('list')",  # its default has the numbers of the rows as keys, and those are limited
    "to_dict": "value.to_dict()",
    "_asdict": "value._asdict()",
    "tolist": "value.tolist()",
    "keys": "dict(value)",
    "issubset": "list(value)",
    "read": "value.read()",
}
_DEPTH_MAX: Final = 100


def type_name(kind: type) -> str:
    """Return the name of a class with its package, because that of `numpy.bool` alone would mislead."""
    package = str(kind.__module__).partition(".")[0]
    return kind.__name__ if package in ("builtins", "__main__") else f"{package}.{kind.__name__}"


def conversion_advice(kind: object) -> str:
    """Return how to store a value of a class without changing the class, which may be a library's."""
    if is_array_type(kind):
        return f"convert it: {ARRAY_ADVICE}"
    for attribute, conversion in _CONVERSION_BY_ATTRIBUTE.items():
        if hasattr(kind, attribute):
            return f"convert it, for example with `{conversion}`"
    return "convert it to what you need of it, such as its id, its text, or a dict of its attributes"


def unsupported(value: object) -> TypeError:
    """Return the error for a value that has no plain form."""
    kind = type(value)
    others = "" if is_array_type(kind) else f". {_ADVICE}"
    return TypeError(f"a value of type {type_name(kind)} cannot be stored; {conversion_advice(kind)}{others}")


def _is_of_numpy(kind: object, name: str) -> bool:
    # A program that has such a value has imported numpy. But another thread may be in the middle of that import.
    base = getattr(sys.modules.get("numpy"), name, None)
    return base is not None and isinstance(kind, type) and issubclass(kind, base)


def is_array_type(kind: object) -> bool:
    """Return whether a class is that of numpy's arrays."""
    return _is_of_numpy(kind, "ndarray")


def python_number(value: Any) -> Any:
    """Return the bool, int or float that equals a number of numpy. Return any other value as it is."""
    if _is_of_numpy(type(value), "generic") and value.dtype.kind in "biuf":
        return value.item()  # a `longdouble` stays one, because no float has its precision
    return value


def is_container_subclass(value: object) -> bool:
    """Return whether a value is an instance of a subclass of dict, list or tuple."""
    kind = type(value)
    return kind not in CONTAINERS and issubclass(kind, CONTAINERS) and not is_extension(value)


def contents(container: Any) -> Any:
    """Return the dict, list or tuple with the items that an instance of a subclass shows.

    Raises:
        TypeError: the instance has more than these, such as further values of a form's field.
    """
    if isinstance(container, dict):
        return entries(container)
    base: Any = list if isinstance(container, list) else tuple
    shown = base(islice(container, limits.VALUE_ITEMS_MAX + 1))
    if not _has_only(container, base, shown):
        raise _incomplete(container, f"convert it yourself, for example with {base.__name__}(value)")
    return shown


def entries(mapping: Any) -> dict[Any, Any]:
    """Return a new dict with the items of a mapping. Raises TypeError if that would lose some, or for another type."""
    kind = type(mapping)
    if kind is dict:
        return dict(mapping)
    if not isinstance(mapping, Mapping):
        raise TypeError(f"expected a mapping, such as a dict, not {type_name(kind)}")
    form: Any = mapping
    pairs = list(form.items())
    shown = dict(pairs)
    if hasattr(kind, "getlist"):  # the forms of Django, Werkzeug and Starlette show one value of each field
        if any(len(form.getlist(field)) > 1 for field in shown):
            raise _incomplete(form, "a field has several values, so use {name: form.getlist(name) for name in form}")
    elif len(shown) < len(pairs):
        raise _incomplete(form, "a key occurs several times, so use list(value.items())")
    elif issubclass(kind, dict) and not _has_only(form, dict, shown):
        raise _incomplete(form, "convert it yourself to a dict with all that you need")
    return shown


def _has_only(container: Any, base: Any, shown: Any) -> bool:
    """Return whether an instance of a subclass has nothing besides what it shows.

    Its own `__eq__` decides. Some refuse to compare with the base class, such as those of `Counter` and of a cookie.
    Such an instance must keep exactly these items in its base, and have no attributes.
    """
    kind: Any = type(container)
    if kind.__eq__(container, shown) is True:
        return True
    return base.__eq__(container, shown) is True and not getattr(container, "__dict__", None)


def _incomplete(container: object, advice: str) -> TypeError:
    return TypeError(f"a {type_name(type(container))} cannot be stored, because a part of it would be lost: {advice}")


def refuse(value: object) -> Any:
    """Raise the error for a value that has no plain form."""
    raise unsupported(value)


class Copier:
    """Makes the plain copy of one value. Tuples stay tuples, although they are stored as lists.

    `convert` gets each part of another type, and returns what to copy instead, or raises TypeError.

    The limits of a value are enforced on the way. A value that repeats its parts can be tiny, and yet have an encoding
    of any size.
    """

    def __init__(self, convert: Callable[[Any], Any] = refuse) -> None:
        self.has_tuples = False
        self.has_other_keys = False  # whether a dict has a key that is neither str nor bytes
        self._convert = convert
        self._item_count = 0
        self._text_length = 0

    def copy(self, value: Any, depth: int = 0) -> Any:
        """Return the plain copy of a value.

        Raises:
            TypeError: it would not be read as an equal value.
            IntegerOverflow: an integer is outside signed 64 bits.
            TooLarge: it has too many items, or too much text.
        """
        kind = type(value)
        if kind is dict:
            return self._copy_entries(value.copy(), depth + 1)
        if kind is list:
            return self._copy_items(value.copy(), depth + 1)
        if kind is tuple:
            self.has_tuples = True
            return tuple(self._copy_items(list(value), depth + 1))
        if kind is str or kind is bytes:
            self._text_length += len(value)
        elif kind is int:
            if not limits.INTEGER_MIN <= value <= limits.INTEGER_MAX:
                raise IntegerOverflow("an integer in the value is outside signed 64 bits")
        elif kind not in SCALARS and not issubclass(kind, EXTENSION_TYPES):
            return self.copy(self._replacement(value), depth)
        return value

    def _replacement(self, value: Any) -> Any:
        """Return what is stored for a value of another type. No method of a scalar's subclass has a say in it."""
        kind = type(value)
        if issubclass(kind, Enum) and issubclass(kind, (str, int, float, bytes)) and value.value != value:
            with suppress(TypeError):  # a reader with its type finds a member by its value, and others cannot
                return self._convert(value)
        if issubclass(kind, str):
            return str.__str__(value)
        if issubclass(kind, int):
            return int.__int__(value)
        if issubclass(kind, float):
            return float.__float__(value)
        if issubclass(kind, bytes):
            return bytes.__getitem__(value, slice(None))
        if is_container_subclass(value):
            return contents(value)
        number = python_number(value)
        return number if type(number) in SCALARS else self._convert(value)

    def _copy_items(self, items: list[Any], depth: int) -> list[Any]:
        """Replace the items of a new list by their copies."""
        self._count(len(items), depth)
        for index, item in enumerate(items):
            if type(item) is str:  # most parts, and a call costs more than packing them
                self._text_length += len(item)
            elif type(item) is not float:
                items[index] = self.copy(item, depth)
        return items

    def _copy_entries(self, items: dict[Any, Any], depth: int) -> dict[Any, Any]:
        """Replace the values of a new dict by their copies."""
        self._count(len(items), depth)
        has_only_text_keys = True
        for key, item in items.items():
            if type(key) is str:
                self._text_length += len(key)
            else:
                has_only_text_keys = False
            if type(item) is str:
                self._text_length += len(item)
            elif type(item) is not float:
                items[key] = self.copy(item, depth)
        if has_only_text_keys:
            return items
        copy = {self._copy_key(key, depth): item for key, item in items.items()}
        if len(copy) < len(items):
            raise TypeError("a dict cannot be stored, because two of its keys would be read as the same")
        return copy

    def _copy_key(self, key: Any, depth: int) -> Any:
        if type(key) is str:
            return key
        copy = self.copy(key, depth)
        kind = type(copy)
        if kind is bool or not issubclass(kind, _KEY_TYPES):
            raise TypeError(f"a dict key of type {type_name(type(key))} cannot be stored; keys are {_KEY_NAMES}")
        if kind is not str and kind is not bytes:
            self.has_other_keys = True
        return copy

    def _count(self, item_count: int, depth: int) -> None:
        self._item_count += item_count
        if item_count and depth > _DEPTH_MAX:
            raise TypeError(f"the value is nested more than {_DEPTH_MAX} deep, or contains itself")
        if self._item_count > limits.VALUE_ITEMS_MAX or self._text_length > limits.VALUE_BYTES_MAX:
            self.check_size()

    def check_size(self) -> None:
        """Raise TooLarge if what was copied so far cannot fit into a value."""
        if self._item_count > limits.VALUE_ITEMS_MAX:
            raise TooLarge(f"the value has more than {limits.VALUE_ITEMS_MAX:,} items in its lists and dicts")
        if self._text_length > limits.VALUE_BYTES_MAX:
            raise TooLarge(f"the value takes over {self._text_length} bytes; the limit is {limits.VALUE_BYTES_MAX}")
