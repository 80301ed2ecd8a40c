"""An object arrives equal or is refused, in the same way in a key, a queue and a cached function."""

import pickle
import threading
from collections import defaultdict
from collections.abc import Callable
from dataclasses import InitVar, dataclass, field, make_dataclass
from functools import cached_property
from typing import Annotated, Any, NotRequired, TypedDict
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field

from gimmal.client.cached.results import Results
from gimmal.client.values.encoding import Values
from gimmal.errors import TypeMismatch


def results_of(annotation: Any, serializer: Any = None) -> Results:
    def function() -> None: ...

    function.__annotations__["return"] = annotation
    return Results(function, "function", Values(serializer))


def in_a_key(value: Any) -> Any:
    return Values().typed(type(value)).decode(Values().encode(value))


def in_a_queue(value: Any) -> Any:
    values = Values().typed(type(value))
    return values.decode(values.encode(value))


def in_a_cache(value: Any) -> Any:
    results = results_of(type(value))
    return results.decode(results.encode(value, {}))[0]


each_way = pytest.mark.parametrize("way", [in_a_key, in_a_queue, in_a_cache])


@dataclass
class Payment:
    id: UUID = field(init=False, default_factory=uuid4)


@dataclass
class Pet:
    name: str


@dataclass
class Dog(Pet):
    breed: str


class Profile(BaseModel):
    email: str | None = None
    password: Annotated[str, AfterValidator(lambda text: text * 2)] = ""
    tenant: str = Field(default="", exclude=True)
    pet: Pet | None = None
    notes: Any = None
    friends: list["Profile"] = []

    @cached_property
    def domain(self) -> str:
        return str(self.email).partition("@")[2]


@each_way
@pytest.mark.parametrize(
    ("value", "path"),
    [
        (Payment(), "id"),
        (Profile(password=str(uuid4())), "password"),
        (Profile(friends=[Profile(tenant="acme")]), "friends.tenant"),
        (Profile(pet=Dog("Rex", "collie")), "pet"),
        (Profile(notes={1, 2}), "notes"),
    ],
)
def test_an_object_that_would_change_is_refused(way: Callable[[Any], Any], value: Any, path: str) -> None:
    with pytest.raises(TypeError, match=f"at {path} would be read"):
        way(value)


@each_way
def test_a_partial_update_stays_partial(way: Callable[[Any], Any]) -> None:
    update = Profile(email="ada@example.org", pet=None, friends=[Profile()])
    assert update.domain, "a cached property is no field"
    copy = way(update)
    assert copy.model_fields_set & {"email", "pet", "notes"} == {"email", "pet"}
    assert "email" not in copy.friends[0].model_fields_set


@pytest.mark.parametrize("way", [in_a_key, in_a_queue])
def test_an_equal_value_of_another_type_is_accepted(way: Callable[[Any], Any]) -> None:
    assert way(Profile(notes=defaultdict(int, visits=1))).notes == {"visits": 1}


@pytest.mark.parametrize("serializer", [None, pickle])
def test_a_stored_result_without_a_new_field_is_a_miss(serializer: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    old, stored = results_of(Pet), results_of(Pet, serializer).encode(Pet("Rex"), {})
    newer = make_dataclass("Pet", [("name", str), ("is_blocked", bool, field(default=False))])
    monkeypatch.setitem(globals(), "Pet", newer)
    with pytest.raises(TypeMismatch, match=r"without Pet\.is_blocked"):
        results_of(newer, serializer).decode(stored)
    assert old.decode(results_of(newer).encode(newer("Rex"), {}))[0].name == "Rex", "the two do not take turns"


class Comment(TypedDict):
    likes: int
    replies: "NotRequired[list[Comment]]"


def test_a_stored_dict_without_a_required_key_is_a_miss() -> None:
    old, new = results_of(Any), results_of(Comment)
    assert new.decode(old.encode({"likes": 1}, {}))[0] == {"likes": 1}
    with pytest.raises(TypeMismatch):
        new.decode(old.encode({"likes": 1, "replies": [{}]}, {}))


@dataclass
class Cart:
    pets: list[Pet]

    def __post_init__(self) -> None:
        self.items: list[str] = []
        self.lock, self.kind, self.on_change = threading.Lock(), Pet, self.__post_init__
        for pet in self.pets:
            pet.cart = self  # type: ignore[attr-defined]


@dataclass
class Price:
    net: int
    tax: InitVar[int] = 0

    def __post_init__(self, tax: int) -> None:
        self.gross = self.net + tax


class Tagged(Pet):
    __slots__ = ("tag",)


def with_attribute(value: Any, name: str) -> Any:
    setattr(value, name, ["tea"])
    return value


@each_way
@pytest.mark.parametrize(
    ("value", "name"),
    [
        (with_attribute(Cart([]), "items"), "items"),
        (Price(100, 19), "gross"),
        (Profile(pet=with_attribute(Pet("Rex"), "food")), "food"),
        (with_attribute(Tagged("Rex"), "tag"), "tag"),
    ],
)
def test_an_attribute_that_is_no_field_is_not_lost(way: Callable[[Any], Any], value: Any, name: str) -> None:
    with pytest.raises(TypeError, match=f"its attribute {name}, which is no field"):
        way(value)


@each_way
def test_only_a_model_may_lose_an_undeclared_private_attribute(way: Callable[[Any], Any]) -> None:
    assert way(with_attribute(Profile(), "_request_id")) == Profile()
    with pytest.raises(TypeError, match="its attribute _secret, which is no field"):
        way(with_attribute(Pet("Rex"), "_secret"))


@each_way
def test_attributes_that_a_reader_makes_again_are_accepted(way: Callable[[Any], Any]) -> None:
    cart = way(Cart([Pet("Rex"), Pet("Tom")]))
    assert (cart.pets[1].cart is cart, way(Price(100)).gross) == (True, 100)


@each_way
def test_a_field_that_a_model_lacks_does_not_become_none(way: Callable[[Any], Any]) -> None:
    profile = Profile()
    del profile.email
    with pytest.raises(TypeError):
        way(profile)
