"""Looks into dataclasses and pydantic models: which fields they have, and whether a reader's copy equals the original.

pydantic's dump and validation are not always inverse, so each typed write builds the copy that a reader would get, and
compares it with `check_unchanged`. `==` would not do: it may ignore fields and classes, and is false for NaN.
"""

import copy as copying
import dataclasses
import sys
from collections import OrderedDict, deque
from collections.abc import Iterator
from functools import lru_cache
from types import MemberDescriptorType, MethodType, UnionType
from typing import Any, Final, Union, get_args, get_origin

from gimmal.client.values.plain import (
    SCALARS,
    contents,
    conversion_advice,
    is_container_subclass,
    python_number,
    unsupported,
)

_ROW_STATE: Final = "_sa_instance_state"  # where SQLAlchemy keeps what it knows about a row
_MISSING: Final = object()


class Class:
    """What is known about a dataclass or a model without looking at an instance."""

    def __init__(self, kind: Any, *, is_model: bool) -> None:
        config = kind.model_config if is_model else {}
        self.is_model = is_model
        self.is_root = bool(getattr(kind, "__pydantic_root_model__", False))
        if is_model:
            annotations = {name: field.annotation for name, field in kind.model_fields.items()}
        else:
            annotations = {field.name: field.type for field in dataclasses.fields(kind)}
        self.names: list[str] = list(annotations)
        self.is_flat = all(map(_is_flat, annotations.values())) and config.get("extra") != "allow"
        self.name_set = set(self.names)
        self.key_by_name = {name: name for name in self.names}  # in a dump
        self.name_by_key = dict(self.key_by_name)  # in a stored map
        self.none_by_default: set[str] = set()
        if is_model:
            for name, field in kind.model_fields.items():
                self._add_field(name, field, by_alias=bool(config.get("serialize_by_alias")))
        self.other_slots: list[str] = [
            name
            for base in kind.__mro__
            for name, member in vars(base).items()
            if type(member) is MemberDescriptorType and name not in self.name_set and not name.startswith("__")
        ]

    def _add_field(self, name: str, field: Any, *, by_alias: bool) -> None:
        if field.default is None:
            self.none_by_default.add(name)
        if by_alias:
            self.key_by_name[name] = field.serialization_alias or name
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            if isinstance(alias, str):
                self.name_by_key[alias] = name

    def parts(self, value: Any) -> list[Any]:
        """Return the values of the declared fields."""
        if self.is_model:
            fields: dict[str, Any] = value.__dict__  # `getattr` warns of a deprecated field
            return [fields.get(name) for name in self.names]
        return [getattr(value, name, None) for name in self.names]

    def has_only_fields(self, own: dict[Any, Any]) -> bool:
        """Return whether the `__dict__` of an object has each field, and nothing else."""
        if len(own) != len(self.names):
            return False
        for name in self.names:  # noqa: SIM110 - compiled, this is faster than comparing sets
            if name not in own:
                return False
        return True

    def attributes(self, value: Any) -> list[str]:
        """Return the names of an object's state besides its fields, without what Python or a library maintains.

        A model declares its private state. Libraries add more, such as the id of a request, and `==` ignores that too.
        """
        kind, ignored = type(value), "_" if self.is_model else "__"
        return [name for name in self.other_slots if not name.startswith(ignored) and hasattr(value, name)] + [
            name
            for name, part in getattr(value, "__dict__", {}).items()
            if name not in self.name_set
            and name != _ROW_STATE
            and not name.startswith(ignored)
            and type(part) is not MethodType
            and not _is_cached_property(kind, name)
        ]

    def undeclared(self, value: Any) -> dict[str, Any] | None:
        """Return the extra and private fields of a model; None if it has none."""
        if self.is_model and (value.__pydantic_extra__ or value.__pydantic_private__):
            return {**(value.__pydantic_extra__ or {}), **(value.__pydantic_private__ or {})}
        return None

    def fields(self, value: Any) -> dict[str, Any]:
        """Return all fields by their names."""
        return dict(zip(self.names, self.parts(value), strict=True)) | (self.undeclared(value) or {})


def _is_flat(annotation: Any) -> bool:
    """Return whether the values of an annotation are known to have no objects."""
    arguments = [one for one in get_args(annotation) if one is not ...]
    if get_origin(annotation) in (list, tuple, dict, set, frozenset, Union, UnionType):
        return bool(arguments) and all(map(_is_flat, arguments))
    return type(annotation) is type and annotation in SCALARS


def _is_cached_property(kind: type, name: str) -> bool:
    """Also those of Django and Werkzeug. Unlike a relationship of a row, they compute their value again."""
    for base in kind.__mro__:
        if name in vars(base):
            member = type(vars(base)[name])
            return hasattr(member, "__get__") and (issubclass(member, property) or not hasattr(member, "__set__"))
    return False


def _describe(kind: type) -> Class | None:
    if dataclasses.is_dataclass(kind):
        return Class(kind, is_model=False)
    # A program that has a model has imported this module. But another thread may be in the middle of that import.
    model = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return Class(kind, is_model=True) if model is not None and issubclass(kind, model) else None


_described: Final[Any] = lru_cache(maxsize=1024)(_describe)


def class_of(value: object) -> Class | None:
    """Return the description of a dataclass or a model for its instance; None for any other value."""
    found: Class | None = _described(type(value))
    return found


def is_object(value: object) -> bool:
    """Return whether a value is an instance of a dataclass or of a pydantic model."""
    return class_of(value) is not None


def _origin_of(value: object) -> type:
    """Return the class of an object without its parameters: pydantic makes `Box[int]` a subclass of `Box`."""
    return getattr(type(value), "__pydantic_generic_metadata__", {}).get("origin") or type(value)


# -- comparing ----------------------------------------------------------------------------------------------------


class _Change:
    """A part that a reader would get changed. Only fields are in its `path`, because errors must not quote data."""

    def __init__(self, part: object, problem: str) -> None:
        self.name = _origin_of(part).__name__
        self.problem = problem
        self.path: list[str] = []


def check_unchanged(value: Any, copy: Any, *, same_types: bool = False) -> None:
    """Raise TypeError unless the copy that a reader builds equals a value. This is the rule for all typed writes.

    Objects must keep their classes and all their attributes, also those that their `==` ignores, and models which of
    their fields are set. With `same_types`, other parts must keep their types too; a `defaultdict` does not.
    """
    comparison = _Comparison(same_types=same_types)
    change = comparison.change_of(value, copy) or comparison.change_in_attributes()
    if change is not None:
        place = f" at {'.'.join(reversed(change.path))}" if change.path else ""
        raise TypeError(f"a {change.name}{place} would be read {change.problem}")


_OTHER_VALUE: Final = (
    "with another value. Each reader runs validators and __post_init__ again, and does not get private or excluded "
    "fields, or those with init=False"
)


class _Comparison:
    """Finds the first difference between a value and its copy."""

    def __init__(self, *, same_types: bool) -> None:
        self._same_types = same_types
        self._attributes: list[tuple[Any, str, Any, Any]] = []  # each with its owner, its name, and its copy
        self._seen: set[tuple[int, int]] = set()  # the ids of these attributes and their copies

    def change_of(self, value: Any, copy: Any) -> _Change | None:
        kind = type(value)
        if kind is not type(copy):
            value = python_number(value)
            if (change := self._change_of_class(value, copy)) is not None:
                return change
        elif kind is list or kind is tuple:
            return self._change_in_items(value, list(value), list(copy))
        elif kind is dict:
            return self._change_in_entries(value, copy)
        described = class_of(value)
        if described is not None:
            return self._change_in_fields(described, value, copy)
        if isinstance(value, dict) and isinstance(copy, dict):
            shown = contents(value)
            if _hides_items(value, shown) and list(shown) != list(copy):
                return _Change(value, "in another order")
            return self._change_in_entries(shown, dict(copy.items()))
        if isinstance(value, (list, tuple, deque)) and isinstance(copy, (list, tuple, deque)):
            items = contents(value) if is_container_subclass(value) else value
            return self._change_in_items(value, list(items), list(copy))
        if _is_unequal(value, copy):
            return _Change(value, _OTHER_VALUE)
        if isinstance(value, (set, frozenset)) and not SCALARS.issuperset(map(type, value)):
            twins = {member: member for member in copy}
            objects = [member for member in value if is_object(member)]
            return self._first_change(objects, [twins[member] for member in objects])
        return None

    def change_in_attributes(self) -> _Change | None:
        """Compare the attributes that are no fields. They come last, because they may lead back to their owners."""
        index = 0
        while index < len(self._attributes):  # which grows meanwhile
            owner, name, part, copy = self._attributes[index]
            index += 1
            if copy is _MISSING or self.change_of(part, copy) is not None:
                return _Change(owner, _lost_attribute(owner, name))
        return None

    def _change_of_class(self, value: Any, copy: Any) -> _Change | None:
        kind, kind_of_copy = _origin_of(value), _origin_of(copy)
        if kind is kind_of_copy or (kind is int and kind_of_copy is float):  # an int is valid as a float
            return None
        if is_object(value):
            return _Change(
                value,
                f"as {kind_of_copy.__name__}, because its class is not stored. Name the class in the type. The "
                "classes of a union need a field that tells them apart, such as one with a Literal",
            )
        is_base = is_container_subclass(value) and issubclass(kind, kind_of_copy)  # its items are compared next
        if self._same_types or not (is_base or (value == copy) is True):
            return _Change(value, f"as {kind_of_copy.__name__}: convert it, or name it in the type")
        return None

    def _first_change(self, parts: list[Any], copies: list[Any], names: list[str] | None = None) -> _Change | None:
        """Compare two lists of the same length. `names` are those of fields."""
        for index, part in enumerate(parts):
            copy = copies[index]
            kind = type(part)
            if kind is type(copy) and kind in SCALARS and part == copy:  # most parts
                continue
            if (change := self.change_of(part, copy)) is not None:
                if names is not None:
                    change.path.append(names[index])
                return change
        return None

    def _change_in_items(self, whole: object, items: list[Any], copies: list[Any]) -> _Change | None:
        return self._first_change(items, copies) if len(items) == len(copies) else _Change(whole, _OTHER_VALUE)

    def _change_in_entries(self, value: dict[Any, Any], copy: dict[Any, Any]) -> _Change | None:
        keys, keys_of_copy = list(value), list(copy)
        if keys != keys_of_copy:  # a TypedDict or a serializer may reorder them
            if value.keys() != copy.keys():
                return _Change(value, "with other keys")
            key_of_copy = {key: key for key in keys_of_copy}
            keys_of_copy = [key_of_copy[key] for key in keys]
            copy = {key: copy[key] for key in keys}
        return self._first_change(keys, keys_of_copy) or self._first_change(list(value.values()), list(copy.values()))

    def _change_in_fields(self, described: Class, value: Any, copy: Any) -> _Change | None:
        own = getattr(value, "__dict__", None)
        if described.other_slots or (own is not None and not described.has_only_fields(own)):
            if described.is_model and (problem := _lost_fields(described, value, copy)):
                return _Change(value, problem)
            self._add_attributes(described, value, copy)
        elif own is not None and not described.is_model and described.has_only_fields(copy.__dict__):
            return self._change_in_declared(described, own, copy.__dict__)
        if not described.is_model:
            return self._first_change(described.parts(value), described.parts(copy), described.names)
        if (
            value.__pydantic_extra__
            or value.__pydantic_private__
            or copy.__pydantic_extra__
            or copy.__pydantic_private__
        ):
            change = self._change_with_undeclared(described, value, copy)
        else:
            change = self._change_in_declared(described, value.__dict__, copy.__dict__)
        if change is None and value.__pydantic_fields_set__ != copy.__pydantic_fields_set__:
            return _change_in_fields_set(described, value, copy)
        return change

    def _add_attributes(self, described: Class, value: Any, copy: Any) -> None:
        for name in described.attributes(value):
            part, twin = getattr(value, name), getattr(copy, name, _MISSING)
            if part is not twin and (id(part), id(twin)) not in self._seen:
                self._seen.add((id(part), id(twin)))
                self._attributes.append((value, name, part, twin))

    def _change_in_declared(self, described: Class, own: dict[str, Any], copies: dict[str, Any]) -> _Change | None:
        for name in described.names:
            part, copy = own.get(name), copies.get(name)
            kind = type(part)
            if part is copy or (kind is type(copy) and kind in SCALARS and part == copy):  # most parts
                continue
            if (change := self.change_of(part, copy)) is not None:
                change.path.append(name)
                return change
        return None

    def _change_with_undeclared(self, described: Class, value: Any, copy: Any) -> _Change | None:
        fields, copies = described.fields(value), described.fields(copy)
        if fields.keys() != copies.keys():
            return _Change(value, f"{_OTHER_VALUE}. {_way_out(value)}")
        return self._first_change(list(fields.values()), [copies[name] for name in fields], list(fields))


def _lost_fields(described: Class, value: Any, copy: Any) -> str:
    """Return the problem of a model whose `__dict__`, which is all that pydantic dumps, lacks fields; else "".

    SQLAlchemy empties that of a row at each commit, and loads a field when it is read. It is not read here, because
    that would be a query, which fails in asyncio. A row that is not in the database yet has nothing to load.
    """
    missing = [name for name in described.names if name not in value.__dict__]
    state = value.__dict__.get(_ROW_STATE)
    if state is None:
        missing = [name for name in missing if name in copy.__dict__]
        return f"with a default for {missing[0]}, which it lacks: give that field a value" if missing else ""
    if not missing or not state.has_identity:
        return ""
    names = "" if len(missing) == len(described.names) else f", {missing}"
    return (
        f"without {', '.join(missing)}, which SQLAlchemy has expired or deferred. Call session.refresh(row{names}) "
        "first. Session(engine, expire_on_commit=False) keeps the fields at a commit"
    )


def _way_out(owner: Any) -> str:
    return f"If the class is not yours, {conversion_advice(type(owner))}"


def _lost_attribute(owner: Any, name: str) -> str:
    advice = "Declare it as a field, or compute it in a property. " + _way_out(owner)
    if _ROW_STATE in getattr(owner, "__dict__", ()):
        advice = f"To store only the columns, pass {type(owner).__name__}(**row.model_dump())"
    return f"without the value of its attribute {name}, which is no field. {advice}"


def _change_in_fields_set(described: Class, value: Any, copy: Any) -> _Change | None:
    """`exclude_unset` never leaves out a root or an extra field, so these do not count."""
    given = value.__pydantic_fields_set__
    names = sorted((given ^ copy.__pydantic_fields_set__) & described.name_set)
    if not names or described.is_root:
        return None
    if names[0] in given:
        return _Change(value, f"with {names[0]} unset, because that field is not stored. Store it, or do not set it")
    return _Change(value, f"with {names[0]} set, because a serializer or a validator hides that it is not. Set it")


def _is_unequal(value: Any, copy: Any) -> bool:
    """Return whether two values are known to differ. NaN, arrays and objects without `__eq__` cannot tell."""
    kind: Any = type(copy)
    can_tell = kind.__eq__(copy, value) is not NotImplemented and (value == value) is True  # noqa: PLR0124
    return can_tell and bool(value != copy)


# -- what pydantic would miss -------------------------------------------------------------------------------------


def _hides_items(container: Any, shown: Any) -> bool:
    """Return whether the base of a subclass has other items than it shows, or has them in another order."""
    base: Any = type(shown)
    if base.__eq__(container, shown) is not True:
        return True
    return base is dict and list(dict.keys(container)) != list(shown)


def simplified(value: Any, *, keeps_types: bool, lists_sets: bool = False) -> Any:
    """Return a value that pydantic dumps correctly. If that is the value itself, it is returned as the same object.

    pydantic refuses numbers of numpy. It also reads the base of a subclass of dict, list or tuple, which may have other
    items, as in Django's `form.errors`, or another order, as in an `OrderedDict`. Both are replaced, in copies of the
    objects that have them. With `keeps_types`, a container stays if its replacement would have another class.

    pydantic cannot dump a set of objects, because dicts have no hash. With `lists_sets`, it becomes a list.
    """
    if is_container_subclass(value):
        shown = contents(value)
        simple = simplified(shown, keeps_types=keeps_types, lists_sets=lists_sets)
        if simple is shown and not _hides_items(value, shown):
            return value
        if hasattr(type(value), "_make"):  # a named tuple
            return value._make(simple)
        if type(value) is OrderedDict:
            return OrderedDict(simple)
        return value if keeps_types else simple
    kind = type(value)
    if kind is dict:
        pairs = list(value.items())
        simple = simplified(pairs, keeps_types=keeps_types, lists_sets=lists_sets)
        return value if simple is pairs else dict(simple)
    if kind is list or kind is tuple or kind is set or kind is frozenset:
        items = [simplified(item, keeps_types=keeps_types, lists_sets=lists_sets) for item in value]
        if lists_sets and (kind is set or kind is frozenset) and any(map(is_object, value)):
            return items
        return value if all(new is old for new, old in zip(items, value, strict=True)) else kind(items)
    described = class_of(value)
    if described is None:
        return python_number(value)
    result = value
    for name, part in zip(described.names, described.parts(value), strict=True):
        if (simple := simplified(part, keeps_types=keeps_types, lists_sets=lists_sets)) is not part:
            result = copying.copy(value) if result is value else result
            _set_field(result, name, simple)
    return result


_set_field: Final[Any] = object.__setattr__  # the class may be frozen, or validate assignments


def refuse_iterators(value: Any) -> None:
    """Raise TypeError if a value has an iterator, such as the body of a download. A dump would use it up."""
    kind = type(value)
    if kind in SCALARS:
        return
    if (described := class_of(value)) is not None:
        value = described.fields(value)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, (list, tuple, deque)):
        for part in value:
            refuse_iterators(part)
    elif isinstance(value, Iterator):
        raise unsupported(value)


def field_names(value: Any) -> set[str]:
    """Return "Class.field" for each field of the objects in a value."""
    names_by_class: dict[type, set[str]] = {}
    _collect_fields([value], names_by_class)
    return {f"{kind.__name__.partition('[')[0]}.{name}" for kind, names in names_by_class.items() for name in names}


def _collect_fields(parts: Any, names_by_class: dict[type, set[str]]) -> None:
    for part in parts:
        kind = type(part)
        if kind in SCALARS:
            continue
        if isinstance(part, (list, tuple, deque, set, frozenset)):
            _collect_fields(part, names_by_class)
        elif isinstance(part, dict):
            _collect_fields(part, names_by_class)
            _collect_fields(part.values(), names_by_class)
        elif (described := class_of(part)) is not None:
            if kind not in names_by_class:
                names_by_class[kind] = set(described.names)
            _collect_fields(described.parts(part), names_by_class)
            if undeclared := described.undeclared(part):
                names_by_class[kind].update(undeclared)
                _collect_fields(undeclared.values(), names_by_class)
