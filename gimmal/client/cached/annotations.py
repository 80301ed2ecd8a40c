"""Checks the result of a cached function against its return annotation, without pydantic and without converting it."""

from collections.abc import Callable
from functools import lru_cache
from types import UnionType
from typing import Any, Literal, NewType, NotRequired, Union, get_args, get_origin, get_type_hints

Check = Callable[[Any], bool]


def check_for(annotation: Any) -> Check:
    """Return a function that is false for a value which contradicts an annotation.

    It looks at classes, unions, literals, TypedDicts and the items of built-in containers. It accepts what only a type
    checker can judge, such as a type variable or a `type` alias. `Annotated` must have been removed.
    """
    kind, arguments = get_origin(annotation) or annotation, get_args(annotation)
    if isinstance(kind, NewType):
        return check_for(kind.__supertype__)
    if kind is Literal:
        return lambda value: value in arguments
    if hasattr(kind, "__required_keys__"):  # `is_typeddict` does not know those of `typing_extensions`
        return lambda value: isinstance(value, dict) and _fields_fit(value, kind)
    checks = [check_for(argument) for argument in arguments if argument is not ...]
    if kind in (Union, UnionType):
        return lambda value: any(check(value) for check in checks)
    classes = _classes_of(kind)
    if not checks or classes is object:
        return lambda value: isinstance(value, classes)
    if kind is tuple and ... not in arguments:
        return lambda value: isinstance(value, tuple) and _each_fits(value, checks)
    return lambda value: isinstance(value, classes) and _items_fit(value, checks)


def _classes_of(kind: Any) -> Any:
    """Return what `isinstance` needs for the values of an annotation; `object` if it cannot tell."""
    if kind is None:
        return type(None)
    if kind in (float, complex):
        return int | float | kind
    if hasattr(kind, "__get_pydantic_core_schema__") and not hasattr(kind, "model_validate"):
        return object  # the values of a class such as `EmailStr` are not its instances
    if origin := getattr(kind, "__pydantic_generic_metadata__", {}).get("origin"):
        return origin  # a library may build a `Reply[Drink]` as a `Reply[T]`, which is another class in pydantic
    try:
        isinstance(None, kind)
    except TypeError:
        return object
    return kind


def _fields_fit(value: dict[Any, Any], kind: type) -> bool:
    return all(check(value[name]) if name in value else is_optional for name, check, is_optional in _fields_of(kind))


@lru_cache(maxsize=1024)
def _fields_of(kind: Any) -> list[tuple[str, Check, bool]]:
    """Return (name, check, whether it may be missing) for the fields of a TypedDict, which may contain itself."""
    try:
        hints, marked = get_type_hints(kind), get_type_hints(kind, include_extras=True)
    except NameError:  # only type checkers import the name
        return []
    return [
        (name, check_for(hint), name not in kind.__required_keys__ or get_origin(marked[name]) is NotRequired)
        for name, hint in hints.items()
    ]


def _each_fits(values: tuple[Any, ...], checks: list[Check]) -> bool:
    return len(values) == len(checks) and all(check(value) for check, value in zip(checks, values, strict=True))


def _items_fit(value: Any, checks: list[Check]) -> bool:
    if type(value) is dict and len(checks) > 1:
        return all(map(checks[0], value)) and all(map(checks[1], value.values()))
    return type(value) not in (list, tuple, set, frozenset) or all(map(checks[0], value))
