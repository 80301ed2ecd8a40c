"""Typed values (`type=`): converts objects to plain values and back with pydantic, and validates what is read.

An object is stored as a map of its fields, without the name of its class. So any client can read it, and only the
reader decides which class it builds. pydantic is slow to import, so that happens at the first use of a type.
"""

import functools
import inspect
import os
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from enum import Enum
from types import GenericAlias, NoneType, UnionType
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, Union, get_args, get_origin

from gimmal.client.values.forms import Validator, has_secret, is_secret, parts_of, with_secrets
from gimmal.client.values.objects import is_object, simplified
from gimmal.client.values.plain import conversion_advice, is_array_type, type_name, unsupported
from gimmal.client.values.unset import DIGITS_MAX, Reader, add_notes
from gimmal.errors import TypeMismatch

if TYPE_CHECKING:  # type checkers have this module built in; the `typing` of Python 3.11 lacks what they need
    import typing_extensions
    from typing_extensions import TypeForm as TypeForm  # noqa: PLC0414 - exports it

    Value = typing_extensions.TypeVar("Value", default=Any)
    Value_co = typing_extensions.TypeVar("Value_co", default=Any, covariant=True)
    Default = typing_extensions.TypeVar("Default", default=None)
else:
    Value = TypeVar("Value")
    Value_co = TypeVar("Value_co", covariant=True)
    Default = TypeVar("Default")

    class TypeForm(Generic[Value_co]):
        """The annotation of a parameter that takes a type, such as `Email` or `list[int] | None` (PEP 747)."""


ANY: Final[Any] = Any
"""The default of `type=`: values are returned as they are stored."""

_PROBLEMS_SHOWN: Final = 5
_CAUSED_BY_VALUE: Final = (TypeError, LookupError, AttributeError, ArithmeticError, RecursionError)
"""Errors of validators that pydantic lets through. Unlike an `OSError`, for example, they would recur in a retry."""


class ValueType:
    """Converts between the objects of one type and plain values. Use `value_type`: creating one takes milliseconds."""

    def __init__(self, annotation: Any) -> None:
        self.name = annotation.__name__ if isinstance(annotation, type) else repr(annotation)
        kind = get_origin(annotation) or annotation
        if is_array_type(kind):
            raise TypeError(f"cannot use {self.name} as a type; {conversion_advice(kind)}")
        import pydantic  # noqa: PLC0415

        self._invalid = pydantic.ValidationError
        annotation, self._as_lists = _with_list(annotation)
        try:
            self._adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(annotation)
            self._adapter.rebuild(raise_errors=True)  # else a name that is not defined fails with the first value
        except pydantic.PydanticSchemaGenerationError as error:  # its advice is for the author of a class
            advice = f"for a value that pydantic does not know, {conversion_advice(kind)}, and name the type of that"
            raise TypeError(f"cannot use {self.name} as a type; {advice}. {error}") from error
        except (pydantic.PydanticUserError, pydantic.PydanticUndefinedAnnotation) as error:
            raise TypeError(f"cannot use {self.name} as a type: {error}") from error
        parts = list(parts_of(self._adapter.core_schema))
        self._validator = Validator(self._adapter, parts)
        self._may_have_models = any(str(part.get("type")).startswith(("model", "function")) for part in parts)
        self._may_have_secrets = any(is_secret(part.get("cls")) for part in parts)

    def expected(self, value: Any) -> Any:
        """Return what a reader is to get for a value: a list for a tuple, if the type says `Sequence`."""
        return list(value) if type(value) in self._as_lists else value

    def dump(self, value: Any, *, as_json: bool = False) -> Any:
        """Return a value with dicts in place of its objects. Raises TypeError.

        With `as_json`, the result has only the types of JSON. Otherwise `storable` converts those that msgpack lacks.
        """
        try:
            try:
                dumped = self._dump(value, warnings="error")
            except TypeError:
                listed = simplified(value, keeps_types=True, lists_sets=True)
                if listed is value:
                    raise
                dumped = self._dump(listed, warnings="none")  # it would warn of the lists
            return _to_json(dumped) if as_json else dumped
        except ValueError as error:
            raise TypeError(f"the value cannot be stored as {self.name}: {error}{self.way_out(value)}") from error

    def way_out(self, value: Any) -> str:
        """Return the end of an error for a value that does not fit. Libraries build objects without validating them."""
        return f". If the class is not yours, {conversion_advice(type(value))}" if is_object(value) else ""

    def _dump(self, value: Any, *, warnings: Any) -> Any:
        dumped = self._adapter.dump_python(value, round_trip=True, warnings=warnings)
        if self._may_have_secrets and has_secret(dumped):
            dumped = with_secrets(
                dumped, self._adapter.dump_python(value, mode="json", round_trip=True, warnings=False)
            )
        if self._may_have_models:
            add_notes(value, dumped)
        return dumped

    def load(self, plain: Any) -> Any:
        """Return the object for a plain value.

        Raises:
            TypeMismatch: It names the fields. It does not quote their values, because it is logged and stored.
        """
        try:
            reader = Reader(plain, _member_of_set)
            first_input = reader.input()
            if not reader.has_long_decimal:
                return self._validate(reader, first_input)
            problem = f"a Decimal in it has more than {DIGITS_MAX} digits"
        except self._invalid as error:
            problem = _text_of(error.errors(include_url=False, include_context=False, include_input=False))
        except _CAUSED_BY_VALUE as error:
            problem = f"a validator raised {type(error).__name__}: {error}"
        raise TypeMismatch(f"the value does not fit {self.name}: {problem}")

    def _validate(self, reader: Reader, first_input: Any) -> Any:
        """Only a class that has changed needs the Nones of the notes, and so a second validation."""
        if not reader.has_notes:
            return self._validator.validate(first_input, reader.input)
        try:
            value = self._validator.validate(first_input, reader.input)
        except (self._invalid, *_CAUSED_BY_VALUE):  # a field may have lost its default
            reader.add_all_nones()
            value = self._validator.validate(reader.input(), reader.input)
        if not reader.apply(value):
            value = self._validator.validate(reader.input(), reader.input)
            reader.apply(value)
        return value


def _member_of_set(kind: type, plain: Any) -> Any:
    try:
        return value_type(kind).load(plain)
    except TypeMismatch:
        return None


def _with_list(annotation: Any) -> tuple[Any, tuple[type, ...]]:
    """Return a type with `list` for an abstract collection, and the other classes that this collection allows.

    pydantic makes an `Iterable` an iterator, which can be read once, and is validated only then.
    """
    origin, arguments = get_origin(annotation) or annotation, get_args(annotation)
    if origin in (Union, UnionType) and len(arguments) == 2 and NoneType in arguments:
        inner, others = _with_list(arguments[arguments[0] is NoneType])
        return (inner | None, others) if others else (annotation, ())
    if origin not in (Iterable, Collection, Sequence):
        return annotation, ()
    others = tuple(kind for kind in (tuple, range, deque, set, frozenset) if issubclass(kind, origin))
    return (annotation if origin is Sequence else GenericAlias(list, arguments or Any)), others


def storable(dumped: Any) -> Any:
    """Return the JSON form of a part of a dump that msgpack lacks. JSON for all would lose bytes and time zones."""
    if isinstance(dumped, Enum):
        return dumped.value
    if isinstance(dumped, set | frozenset | deque):
        return list(dumped)
    if is_secret(dumped):
        raise TypeError(f"pydantic would store asterisks for a {type(dumped).__name__}; give its field a serializer")
    try:
        converted = _to_json(dumped)
    except ValueError:
        converted = dumped
    if converted is dumped:
        raise unsupported(dumped)
    return converted


def _to_json(dumped: Any) -> Any:
    import pydantic_core  # noqa: PLC0415

    return pydantic_core.to_jsonable_python(dumped, fallback=_path_text)


def _path_text(value: Any) -> Any:
    """Return the JSON form of a pure path, which pydantic reads but does not write."""
    if not isinstance(value, os.PathLike):
        raise ValueError(f"a value of type {type_name(type(value))} has no form in JSON")
    return os.fspath(value)


class _Arguments(ValueType):
    """The type for an `inspect.Signature`: a dict of arguments by name. Only annotated parameters need pydantic.

    An unknown argument does not fit. So old code leaves a call with `dry_run=True` to new code, and does not ignore it.
    """

    def __init__(self, signature: inspect.Signature) -> None:
        parameters = signature.parameters.values()
        self._names = set(signature.parameters)
        self._required = {one.name for one in parameters if one.default is one.empty}
        self._types = {
            one.name: value_type(one.annotation) for one in parameters if one.annotation not in (one.empty, ANY)
        }
        self._has_collections = any(kind._as_lists for kind in self._types.values())

    def expected(self, value: Any) -> Any:
        return self._convert(value, ValueType.expected, TypeError) if self._has_collections else value

    def way_out(self, value: Any) -> str:
        return next(filter(None, map(super().way_out, value.values())), "")

    def dump(self, value: Any, *, as_json: bool = False) -> Any:
        return self._convert(value, functools.partial(ValueType.dump, as_json=as_json), TypeError)

    def load(self, plain: Any) -> Any:
        return self._convert(plain, ValueType.load, TypeMismatch)

    def _convert(self, arguments: Any, convert: Callable[[ValueType, Any], Any], refusal: type[Exception]) -> Any:
        if not isinstance(arguments, dict):
            raise refusal(f"expected a dict of arguments, not {type(arguments).__name__}")
        if missing := self._required - arguments.keys():
            raise refusal(f"the argument {min(missing)!r} is missing")
        converted = {}
        for name, argument in arguments.items():
            if name not in self._names:
                raise refusal(f"there is no parameter {name!r}")
            try:
                converted[name] = convert(self._types[name], argument) if name in self._types else argument
            except refusal as error:
                raise refusal(f"argument {name!r}: {error}") from None
        return converted


def _text_of(problems: list[Any]) -> str:
    """Return the first problems that pydantic has found, each with the path to its field."""
    texts = [
        ": ".join(filter(None, (".".join(map(str, one["loc"])), one["msg"]))) for one in problems[:_PROBLEMS_SHOWN]
    ]
    more = f"; and {len(problems) - len(texts)} more" if len(problems) > len(texts) else ""
    return "; ".join(texts) + more


def _new_type(annotation: Any) -> ValueType:
    return _Arguments(annotation) if isinstance(annotation, inspect.Signature) else ValueType(annotation)


_cached_type: Final = functools.lru_cache(maxsize=1024, typed=True)(_new_type)


def value_type(annotation: Any) -> ValueType:
    """Return the converter for a type. Raises TypeError if pydantic cannot use it."""
    try:
        hash(annotation)
    except TypeError:  # such as `Annotated[int, []]`
        return _new_type(annotation)
    return _cached_type(annotation)
