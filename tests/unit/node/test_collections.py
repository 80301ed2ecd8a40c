"""Garbage collection in a node: no pause may grow with the data."""

import gc
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from gimmal.node.run import collect_new_objects, limit_collections


class Loop:
    """Calls the scheduled function when a test says so."""

    def call_later(self, _: float, call: Callable[..., None], *arguments: Any) -> None:
        self._call: Callable[[], None] = partial(call, *arguments)

    def turn(self) -> None:
        self._call()


@pytest.fixture
def examined() -> Iterator[list[int]]:
    """Limit collections during a test, and record the number of objects that each one examines."""
    found: list[int] = []

    def count(phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            found.append(sum(len(gc.get_objects(young)) for young in range(info["generation"] + 1)))

    limit_collections()
    gc.callbacks.append(count)
    yield found
    gc.callbacks.remove(count)
    gc.enable()


@pytest.mark.slow
def test_a_collection_examines_only_objects_since_the_last_one(examined: list[int]) -> None:
    loop = Loop()
    collect_new_objects(loop)  # type: ignore[arg-type] # only `call_later` is used
    log = [(number, [number]) for number in range(100_000)]
    loop.turn()
    for number in range(10_000):  # as many new entries as deleted ones
        log[number] = (number, [number])
    loop.turn()
    assert len(examined) == 3, "there are no others"
    assert examined[1] > 100_000
    assert examined[2] < 25_000


def test_reference_cycles_are_deleted(examined: list[int]) -> None:
    loop = Loop()
    collect_new_objects(loop)  # type: ignore[arg-type] # only `call_later` is used
    deleted: list[str] = []

    class Cycle:
        def __init__(self) -> None:
            self.me = self

        def __del__(self) -> None:
            deleted.append("cycle")

    Cycle()
    loop.turn()
    assert deleted == ["cycle"]
