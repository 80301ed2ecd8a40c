"""A model arrives with the same values and the same fields marked as set, also in a reader with another class."""

import json
import zlib
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, field_validator, model_serializer, model_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from gimmal.client.values.encoding import Values
from gimmal.errors import TypeMismatch
from tests.unit.client.values.test_unchanged_objects import each_way

PLAIN = Values()
ZIPPED: Any = SimpleNamespace(
    dumps=lambda value: zlib.compress(json.dumps(value).encode()), loads=lambda data: json.loads(zlib.decompress(data))
)


class Account(BaseModel, frozen=True):
    name: str = ""
    retries: int = 3
    keep_days: int | None = None


class CamelAccount(Account, frozen=True):
    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True, serialize_by_alias=True)


@dataclass
class Holder:
    main_account: Account


class Tenant(BaseModel, alias_generator=to_camel, validate_by_name=True, serialize_by_alias=True, extra="allow"):
    by_number: dict[int, Account]
    as_root: RootModel[list[CamelAccount]]
    in_a_set: frozenset[Account]
    in_a_dataclass: Holder


def read(stored: Any, kind: Any) -> Any:
    return PLAIN.typed(kind).decode(PLAIN.encode(stored))


@each_way
def test_each_nested_model_keeps_which_fields_are_set(way):
    partial, erasing = Account(name="Ada"), Account(retries=3, keep_days=None)
    tenant = Tenant(
        by_number={7: partial, 8: erasing},
        as_root=RootModel[list[CamelAccount]]([CamelAccount(name="Ada")]),
        in_a_set=frozenset([partial, erasing]),
        in_a_dataclass=Holder(partial),
    )
    copy = way(tenant)
    assert copy == tenant
    accounts = [*copy.by_number.values(), *copy.as_root.root, copy.in_a_dataclass.main_account]
    accounts += sorted(copy.in_a_set, key=lambda one: one.name)
    name, others = {"name"}, {"retries", "keep_days"}
    assert [one.model_fields_set for one in accounts] == [name, others, name, name, others, name]


@each_way
def test_a_model_in_a_tuple_keeps_them(way):
    class Pair(BaseModel):
        both: tuple[Account, Account]

    assert [one.model_fields_set for one in way(Pair(both=(Account(), Account(name="")))).both] == [set(), {"name"}]


class Later(BaseModel):
    retries: int = 5
    keep_days: int | None = 30
    added: int = 1


class Required(BaseModel):
    keep_days: int | None


class Renamed(BaseModel):
    days: int | None = Field(30, alias="keep_days")


@dataclass
class LaterData:
    keep_days: int | None = 30


class Keys(TypedDict):
    keep_days: int | None


def test_no_later_default_replaces_a_stored_value():
    (later,) = read([Account()], list[Later])
    assert (later.retries, later.keep_days, later.added, later.model_fields_set) == (3, None, 1, set())
    assert read(Account(), Required).model_dump(exclude_unset=True) == {}
    assert read(Account(), Renamed).days is None
    assert read(Account(), LaterData) == LaterData(None)
    assert read(Account(), Keys) == {"keep_days": None}


def test_a_none_that_no_longer_fits_is_a_mismatch():
    class Narrower(BaseModel):
        keep_days: int = 30

    with pytest.raises(TypeMismatch, match="keep_days"):
        read(Account(), Narrower)


def test_a_second_validation_does_not_see_what_the_first_has_changed():
    class Migrating(Later):
        @model_validator(mode="before")
        @classmethod
        def double(cls, fields):
            fields["retries"] *= 2
            return fields

    assert read(Account(), Migrating).retries == 6


def test_an_unset_none_is_not_validated_and_is_no_unknown_field():
    class Careless(BaseModel):
        name: str = None  # type: ignore[assignment]
        email: str | None = None
        lower = field_validator("email")(lambda text: text.lower())

    class Earlier(BaseModel, extra="forbid"):
        name: str
        retries: int

    assert read(Careless(), Careless) == Careless()
    assert read(Account(), Earlier) == Earlier(name="", retries=3)


def test_a_reader_without_a_type_gets_only_fields():
    data, fields = PLAIN.encode({"all": [Account()]}), {"all": [{"name": "", "retries": 3}]}
    assert PLAIN.decode_all([data, data]) == [PLAIN.decode(data), fields]
    assert PLAIN.typed(dict[str, Any]).decode(data) == fields


def test_the_stored_form_never_changes():
    stored = {"name": "Ada", "retries": 3, "$gimmal:unset": "retries\tkeep_days"}
    assert PLAIN.encode(Account(name="Ada")) == PLAIN.encode(stored)


def test_a_map_without_a_note_gets_defaults_for_what_it_lacks():
    later = read({"retries": 3}, Later)
    assert (later.keep_days, later.model_fields_set) == (30, {"retries"})


@pytest.mark.parametrize("note", [7, None, "", "unknown\tretries", ["retries"]])
def test_a_malformed_note_changes_no_value(note):
    assert read({"retries": 4, "$gimmal:unset": note}, Later) == Later(retries=4)


class Hidden(BaseModel):
    tenant: str = Field(default="", exclude=True)


class Wrapped(BaseModel):
    currency: str = "EUR"

    @model_serializer
    def as_text(self):
        return self.currency

    @model_validator(mode="before")
    @classmethod
    def from_text(cls, stored):
        return {"currency": stored} if isinstance(stored, str) else stored


@each_way
def test_a_model_whose_marks_cannot_be_stored_is_refused(way):
    with pytest.raises(TypeError, match="with tenant unset"):
        way(Hidden(tenant=""))
    with pytest.raises(TypeError, match="with currency set"):
        way(Wrapped())
    assert (way(Hidden()), way(Wrapped(currency="EUR"))) == (Hidden(), Wrapped())


def test_a_root_may_be_a_default():
    class Tags(RootModel[list[str]]):
        root: list[str] = ["new"]

    assert read(Tags(), Tags) == Tags()
