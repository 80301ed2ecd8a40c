"""What a node counts for the entries that its replicas have logged and not applied."""

import pytest

from gimmal.store import keys as kv
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.memory.usage import MemoryUsage
from gimmal.types import Command

REPLACE: Command = kv.set_command(b"old", b"w")
ADD: Command = kv.set_command(b"new", b"w")


@pytest.fixture
def engine() -> Engine:
    engine = Engine(Footprint())
    engine.apply(1, (1, 0, 0, 0, 0, REPLACE))
    return engine


def expecting(engine: Engine, *commands: Command) -> MemoryUsage:
    """Return the usage of partition 0, whose log has the commands from entry 2 on."""
    usage = MemoryUsage()
    usage.count(0, "n1", engine.keys.footprint)
    for seq, command in enumerate(commands, 2):
        usage.expect(0, seq, engine, command, 0, is_own=True)
    return usage


def test_a_write_that_adds_nothing_is_counted_once_and_not_kept(engine: Engine) -> None:
    usage = expecting(engine, REPLACE)
    assert (usage.first_uncounted(0), usage.upcoming, usage.freeing) == (3, Footprint(), 0)
    assert not usage._replicas[0].upcoming


def test_a_write_that_may_free_memory_counts_until_it_is_applied(engine: Engine) -> None:
    usage = expecting(engine, REPLACE, kv.delete_command(b"old"))
    usage.settle(0, 2, 3)
    assert usage.freeing == 1
    usage.settle(0, 3, 3)
    assert usage.freeing == 0


def test_the_entries_that_replace_truncated_ones_are_counted(engine: Engine) -> None:
    usage = expecting(engine, REPLACE, ADD, REPLACE)
    assert usage.upcoming.entries == usage.own_upcoming.entries == 1
    usage.settle(0, 1, 2)
    assert (usage.first_uncounted(0), usage.upcoming, usage.own_upcoming) == (3, Footprint(), Footprint())


def test_the_sums_follow_a_footprint_that_changes_in_place(engine: Engine) -> None:
    usage = expecting(engine)
    for seq, command in enumerate((ADD, kv.delete_command(b"old")), 2):
        engine.apply(seq, (1, 0, 0, 0, 0, command))
        usage.count(0, "n1", engine.keys.footprint)
        assert usage.total == usage.by_leader["n1"] == engine.keys.footprint
