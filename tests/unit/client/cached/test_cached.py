"""Which calls of a cached function share a result, what a hit returns, and what an interrupted call leaves."""

import enum
import json
import math
import pickle
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial, wraps
from importlib.machinery import ModuleSpec
from typing import Annotated, Any, Literal, NamedTuple, NewType, Optional, TypedDict, TypeVar

import pydantic
import pytest
from hypothesis import given, strategies as st

from gimmal.client.cached.entries import CacheSettings, Entries, Miss
from gimmal.client.cached.identity import CallIds, Names
from gimmal.client.cached.results import Results
from gimmal.client.values.encoding import Values
from gimmal.errors import TypeMismatch
from gimmal.wire.messages import Reply
from tests.harness.cluster.fake_network import DROP, only_towards
from tests.harness.cluster.queue_world import VALUES, QueueWorld, RunningFlow


class User(NamedTuple):
    id: int


class Colour(enum.IntEnum):
    RED = 1


class Size(enum.IntEnum):
    RED = 1


class Safe(str):
    pass


class Span(TypedDict):
    ends: tuple[int, int]


@dataclass
class Item:
    price: float
    notes: Any = None


class Special(Item):
    pass


class Account(pydantic.BaseModel):
    items: list[Item] = []
    pin: int = pydantic.Field(default=0, exclude=True)


@dataclass
class Counted:
    number: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        self.number += 1


def load(argument: Any = None, **options: Any) -> None:
    pass


def key_of(*arguments: Any, **options: Any) -> bytes:
    return CallIds(load, "load", None, None).of(arguments, options).key


# -- names --------------------------------------------------------------------------------------------------------


def defined(**variables: Any) -> Any:
    """Return a function of a module with these variables."""
    exec("def load(): pass", variables)
    return variables["load"]


def test_a_script_has_the_name_of_its_file_also_in_its_workers() -> None:
    users, worker, invoices, elsewhere = (
        Names().of(defined(__name__=module, __file__=file))
        for module, file in [
            ("__main__", "/app/users.py"),
            ("__mp_main__", "/app/../app/users.py"),
            ("__main__", "/app/invoices.py"),
            ("__main__", "/other/users.py"),
        ]
    )
    assert (users, len({users, invoices, elsewhere})) == (worker, 3)
    run_as_module = defined(__name__="__main__", __file__="/app/shop/users.py", __spec__=ModuleSpec("shop.users", None))
    assert Names().of(run_as_module) == Names().of(defined(__name__="shop.users")) == "shop.users.load"


def test_a_frozen_script_has_the_name_of_its_executable(monkeypatch: pytest.MonkeyPatch) -> None:
    def name_in(executable: str, bundle: str, script: str = "") -> str:
        monkeypatch.setattr("sys.executable", executable)
        monkeypatch.setattr("sys._MEIPASS", bundle, raising=False)
        return Names().of(defined(__name__="__main__", __file__=script or f"{bundle}/main.py"))

    assert (
        name_in("/bin/notes", "/tmp/_MEI1") == name_in("/bin/notes", "/tmp/_MEI2") != name_in("/bin/mail", "/tmp/_MEI2")
    )
    assert name_in("/bin/notes", "/tmp/_MEI1", "/a/main.py") != name_in("/bin/notes", "/tmp/_MEI1", "/b/main.py")


def test_a_name_that_other_functions_can_have_is_refused() -> None:
    def closure() -> None:
        pass

    in_a_notebook, from_stdin = defined(__name__="__main__"), defined(__name__="__main__", __file__="<stdin>")
    for function in (closure, lambda: 1, partial(load, 1), "a".join, Account.model_validate, in_a_notebook, from_stdin):
        with pytest.raises(TypeError, match="name="):
            Names().of(function)
    assert Names().of(math.factorial) == "math.factorial"


def test_a_second_function_of_a_name_is_refused_unless_its_module_was_loaded_again() -> None:
    names, first = Names(), defined(__name__="shop")
    assert names.of(first) == names.of(first)
    with pytest.raises(TypeError, match="another cached function"):
        names.of(wraps(first)(lambda: "for another tenant"))
    first.__globals__["__spec__"] = ModuleSpec("shop", None)  # as `importlib.reload` does
    exec("def load(): pass", first.__globals__)
    assert names.of(first.__globals__["load"]) == names.of(defined(__name__="shop")) == "shop.load"


def test_a_name_stays_taken_after_its_function_is_gone() -> None:
    names = Names()
    names.of(wraps(load)(lambda: "for one tenant"))  # its results outlive it
    with pytest.raises(TypeError, match="another cached function"):
        names.of(wraps(load)(lambda: "for another tenant"))


# -- arguments ----------------------------------------------------------------------------------------------------


def test_different_arguments_have_different_keys() -> None:
    day = date(2030, 1, 31)
    arguments: list[Any] = [1, 1.0, True, "1", b"1", Decimal(1), Colour.RED, Size.RED, 0.0, -0.0, None, 2**80]
    arguments += [day, datetime(2030, 1, 31, tzinfo=UTC), [1], (1,), {1}, frozenset([1]), [[1]], [1, 23], [12, 3]]
    arguments += [[], (), {}, set(), {1: 2}, {2: 1}, {1.0: 2}, [(1, 2)], {(1, 2)}, [[], 1]]
    assert len({key_of(argument) for argument in arguments}) == len(arguments)
    assert key_of({"a": 1}) != key_of(a=1)


def test_order_and_spelling_do_not_count() -> None:
    assert key_of([{"a": 1, 2: {8, 16}}], x=1, y=2) == key_of(y=2, x=1, argument=[{2: {16, 8}, "a": 1}])
    assert key_of() == key_of(None)


@pytest.mark.parametrize("argument", [User(7), Safe("<b>"), OrderedDict(), {Safe("a"): 1}, [Item(1)], object()])
def test_an_argument_that_may_hide_state_needs_a_key(argument: Any) -> None:
    with pytest.raises(TypeError, match="key="):
        key_of(argument)


# -- results ------------------------------------------------------------------------------------------------------


def results_of(annotation: Any, values: Values = VALUES) -> Results:
    def function(argument: "NotImported") -> None:  # type: ignore[name-defined] # noqa: F821
        pass

    function.__annotations__["return"] = annotation
    if annotation is None:
        del function.__annotations__["return"]
    return Results(function, "function", values)


def hit_for(result: Any, annotation: Any = None, values: Values = VALUES) -> Any:
    results = results_of(annotation, values)
    return results.decode(results.encode(result, {}))[0]


def nested(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(inner, max_size=3)
    return lists | lists.map(tuple) | st.dictionaries(st.sampled_from("abc"), inner)


@pytest.mark.slow
@given(st.recursive(st.none() | st.booleans() | st.floats() | st.just("text"), nested, max_leaves=8))
def test_plain_results_keep_their_tuples_with_each_serializer(result: Any) -> None:
    for values in (VALUES, Values(json), Values(pickle)):
        assert repr(hit_for(result, values=values)) == repr(result)


def test_plain_annotations_need_no_pydantic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert hit_for([(1, date.max)], list[tuple[int, date]]) == [(1, date.max)]
    assert hit_for({"ends": (1, 2)}, Span) == {"ends": (1, 2)}


@pytest.mark.parametrize("values", [VALUES, Values(json)])
@pytest.mark.parametrize(
    ("result", "annotation"),
    [
        (Item(1.5), "Item | None"),
        ((Item(1.5), [User(7)]), tuple[Item, list["User"]]),
        (Account(items=[Item(1.5)]), Account),
        ({Colour.RED}, set[Colour]),
        (OrderedDict(b=1, a=2), OrderedDict[str, int]),
    ],
)
def test_other_results_are_built_from_the_annotation(result: Any, annotation: Any, values: Values) -> None:
    assert repr(hit_for(result, annotation, values)) == repr(result)


def test_an_int_may_stand_for_a_float_and_a_serializer_may_keep_any_object() -> None:
    assert hit_for(Item(3, (1, 2)), Item) == Item(3.0, (1, 2))
    assert type(hit_for(object(), values=Values(pickle))) is object


@pytest.mark.parametrize(
    ("result", "annotation"),
    [
        *[(result, None) for result in (Item(1), User(7), Colour.RED, Safe("<b>"), {Safe("a"): 1}, {1})],
        (Special(1), Item),
        (Item(1), "NotImported"),
        (Item(1), Any),
        (Item(1, notes=Item(2)), Item),
        (Safe("<b>"), str),
        (Account(pin=1234), Account),
        (Counted(), Counted),
        (Item(2**53 + 1), Item),
        (VALUES, Values),
    ],
)
def test_a_result_that_would_change_is_refused(result: Any, annotation: Any) -> None:
    with pytest.raises(TypeError, match="cannot cache"):
        hit_for(result, annotation)


@pytest.mark.parametrize(
    ("result", "annotation"),
    [
        *[
            ({"price": 1.5}, annotation)
            for annotation in (Item, "Item | None", Account, dict[str, str], dict[int, Any])
        ],
        *[([1, 2], annotation) for annotation in (tuple, tuple[int, int], list[Item], Sequence[str], set[int], Span)],
        *[((1, 2), annotation) for annotation in (User, tuple[int], tuple[int, str], tuple[str, ...])],
        *[(1, annotation) for annotation in (Colour, "None", Literal[2], Annotated[str, 1], NewType("Name", str))],
        (None, int),
    ],
)
def test_a_result_that_contradicts_the_annotation_is_neither_stored_nor_a_hit(
    result: Any, annotation: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(TypeError, match="does not fit the return annotation"):
        hit_for(result, annotation)
    with pytest.raises(TypeMismatch):
        results_of(annotation).decode(results_of(None).encode(result, {}))


@pytest.mark.parametrize(
    ("result", "annotation"),
    [
        *[(1, annotation) for annotation in (float, Any, object, TypeVar("T"), Literal[1], "NotImported", "a number")],
        *[((1, 2), annotation) for annotation in (Sequence[int], tuple[int, ...], Sized, Annotated[tuple, "pair"])],
        *[(None, annotation) for annotation in ("None", Item | None, Optional["Item"])],
        ({"a": [None]}, Mapping[str, list[None]]),
        ({"a": 1}, Iterable[str]),
        (date.min, pydantic.PastDate),
    ],
)
def test_a_plain_result_may_have_any_annotation_that_it_fits(result: Any, annotation: Any) -> None:
    assert repr(hit_for(result, annotation)) == repr(result)


# -- the mark as cache --------------------------------------------------------------------------------------------


# -- interrupts ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("end", [lambda running: running.interrupt(KeyboardInterrupt()), lambda running: None])
def test_a_claim_without_a_reply_leaves_no_placeholder(end: Callable[[RunningFlow], None]) -> None:
    world = QueueWorld()
    client, options = world.client(), CacheSettings(wait=0, lease=600)
    entries = Entries(load, "{one partition}", VALUES, options)

    def look_up(argument: int) -> RunningFlow:
        return RunningFlow(
            client, entries.look_up(world.commands, client.core.read_cache, entries.ids.of((argument,), {})), 1.0, 0.0
        )

    look_up(1)  # opens the write session
    world.run(0.5)
    running = look_up(2)
    while running.call is not None and not running.call.is_write:
        world.run(0.0002)
    world.fate = only_towards(Reply, DROP)
    world.run(0.5)
    end(running)
    world.run(2.0)
    assert running.failed is not None
    world.fate = only_towards(Reply, 0.001)
    world.run(20.0)
    again = look_up(2)
    world.run(0.5)
    assert isinstance(miss := again.result(), Miss)
    assert miss.is_owner
