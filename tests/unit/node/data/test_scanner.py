"""Scans and counts of all partitions that a node leads, and the keys that a DELETE_PREFIX deletes."""

from typing import Any

import pytest

from gimmal.node.data.plane import DataPlane
from gimmal.store import keys as kv
from gimmal.types import Command, Instant
from gimmal.wire import limits
from tests.harness.cluster.data_planes import PARTITIONS, START, execute, get, home, new_core, operation_with, set_
from tests.harness.commands import count_command, delete_prefix_command, scan_command


@pytest.fixture
def core() -> DataPlane:
    return new_core()


def paged(core: DataPlane, command: Command, partition: int = 0, now: Instant = START) -> Any:
    """Return the pages of a partition from a cursor on."""
    return execute(core, command, now=now, **operation_with(command, partition))[0]


def test_a_scan_and_a_count_include_all_later_partitions_of_the_node(core: DataPlane) -> None:
    execute(core, set_(b"k"))
    place = home(get(b"k"))
    for partition in range(PARTITIONS):
        others = tuple(number for number in range(partition, PARTITIONS) if number != place)
        is_included = partition <= place
        assert paged(core, scan_command(b"k"), partition) == (others, ((place, -1, 0, (b"k",)),) * is_included)
        assert paged(core, count_command(b""), partition) == (others, ((place, -1, 0, 1),) * is_included)
    far = scan_command(b"", position=limits.INTEGER_MAX, token=limits.INTEGER_MAX)
    assert paged(core, far, place)[0][0] == place


def test_without_a_lease_a_scan_is_limited_to_one_partition(core: DataPlane) -> None:
    core.on_lease(START.seconds)
    assert paged(core, scan_command(b""), 1) == ((1,), ())


def test_an_incomplete_page_ends_the_result(core: DataPlane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCAN_EXAMINED_MAX", 2)
    execute(core, *(set_(b"{%s}%d" % (tag, number)) for tag in (b"a", b"b", b"c", b"d") for number in range(3)))
    position = token = partition = 0
    found: list[bytes] = []
    while partition < PARTITIONS:
        finished, pages = paged(core, scan_command(b"", position=position, token=token), partition)
        assert all(following < 0 for _, following, _, _ in pages[:-1])
        for _, _, _, keys in pages:
            found += keys
        partition = max([*finished, *(page[0] for page in pages)])
        position, token = pages[-1][1:3] if pages and pages[-1][0] == partition else (-1, 0)
        if position < 0:
            partition, position, token = partition + 1, 0, 0
    assert sorted(found) == [b"{%s}%d" % (tag, number) for tag in (b"a", b"b", b"c", b"d") for number in range(3)]


@pytest.mark.parametrize(("prefix", "deleted"), [(b"{t}", [3] * 6 + [2]), (b"{t}3", [3, 1]), (b"{t}3:8", [1])])
def test_only_a_deletion_with_many_matches_takes_many_steps(core, monkeypatch, prefix, deleted):
    monkeypatch.setattr(limits, "PREFIX_DELETED_MAX", 3)
    execute(core, *(set_(b"{t}%d:%d" % (number % 5, number)) for number in range(20)))
    position, token, counts = 0, 0, []
    while position >= 0:
        command = delete_prefix_command(prefix, position=position, token=token)
        position, token, count = paged(core, command, home(get(b"{t}")))
        counts.append(count)
    assert counts == deleted


def test_a_leader_finds_the_keys_to_delete(core: DataPlane) -> None:
    execute(core, *(set_(key) for key in (b"{t}a1", b"{t}b1", b"{t}a2")))
    place = home(get(b"{t}"))
    delete = delete_prefix_command(b"{t}a")
    assert paged(core, delete, place) == (-1, 0, 2)
    assert paged(core, delete, place) == (-1, 2, 0)
    assert execute(core, (kv.GET_MANY, (b"{t}a1", b"{t}b1", b"{t}a2")))[0][::2] == (None, None)
