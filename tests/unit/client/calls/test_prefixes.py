"""Counting, deleting and scanning keys with a prefix, without real sockets."""

from typing import Any, TypeVar

import pytest

from gimmal.client.calls import prefixes
from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import Flow
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.hashing import key_slot, prefix_slot
from gimmal.store import key_scans, keys as kv
from gimmal.wire import limits
from tests.harness.cluster.fake_network import FakeClient, World
from tests.harness.commands import count_command

T = TypeVar("T")


def outcome(client: FakeClient, call: Call[T]) -> T:
    """Run one call to its end."""
    one = client.call(lambda _: call)
    client.world.run(1.0)
    result: T = one.result()
    return result


def run_flow(client: FakeClient, plan: Flow[T], calls: list[Call[Any]] | None = None) -> T:
    """Run a plan to its end, and append its calls to a list."""
    result = None
    try:
        while True:
            call = plan.send(result)
            assert isinstance(call, Call)
            result = outcome(client, call)
            if calls is not None:
                calls.append(call)
    except StopIteration as over:
        value: T = over.value
        return value


def scan(client: FakeClient, prefix: bytes) -> list[str | bytes]:
    sweep = prefixes.Sweep(key_scans.SCAN, prefix, client.core)
    found = []
    while sweep.is_open:
        found += prefixes.keys_in(sweep.take(outcome(client, sweep.next_call())), as_bytes=False)
    return found


@pytest.fixture
def client() -> FakeClient:
    world = World()
    client = world.connect()
    client.call(Commands.set_many, {f"{kind}{number}": 1 for kind in ("a:", "b:") for number in range(300)}, None)
    client.call(Commands.set_many, {f"b:{{tag}}{number}": 1 for number in range(50)}, None)
    world.run(1.0)
    client.requests.clear()
    return client


@pytest.mark.slow
@pytest.mark.parametrize("page", [4, 4_096])
def test_all_keys_are_found_counted_and_deleted(client: FakeClient, monkeypatch: pytest.MonkeyPatch, page: int) -> None:
    monkeypatch.setattr(limits, "SCAN_EXAMINED_MAX", page)
    monkeypatch.setattr(limits, "COUNT_EXAMINED_MAX", page)
    assert sorted(scan(client, b"a:")) == sorted(f"a:{number}" for number in range(300))
    for prefix, number in ((b"a:", 300), (b"b:", 350), (b"b:{", 50), (b"", 650), (b"c", 0)):
        assert run_flow(client, prefixes.count(prefix, client.core)) == number
    assert run_flow(client, prefixes.delete(b"b:", client.core)) == 350
    assert run_flow(client, prefixes.count(b"", client.core)) == 300
    assert run_flow(client, prefixes.delete(b"", client.core)) == 300
    assert scan(client, b"") == []


def test_a_prefix_without_keys_takes_one_operation_for_each_node(client: FakeClient) -> None:
    assert run_flow(client, prefixes.delete(b"nothing", client.core)) == 0
    assert scan(client, b"nothing") == []
    for code in (key_scans.COUNT, key_scans.SCAN):
        assert sorted(address for address, _ in client.operations(code)) == ["h1:1", "h2:1", "h3:1"]
    assert client.operations(kv.DELETE_PREFIX) == []


@pytest.mark.parametrize("step", [20, 100])  # fewer and more than a partition has
def test_keys_are_deleted_in_steps_of_one_turn_each(client, monkeypatch, step):
    monkeypatch.setattr(limits, "PREFIX_DELETED_MAX", step)
    calls: list[Call[Any]] = []
    assert run_flow(client, prefixes.delete(b"a:", client.core), calls) == 300
    steps = [sum(number for _, _, number in call.results) for call in calls if call.is_write]
    assert sum(steps) == 300
    assert max(steps) <= step
    assert run_flow(client, prefixes.count(b"", client.core)) == 350


def test_the_leaders_of_large_partitions_take_turns_to_delete(client, monkeypatch):
    monkeypatch.setattr(limits, "PREFIX_DELETED_MAX", 2)
    assert run_flow(client, prefixes.delete(b"a:", client.core)) == 300
    assert len({address for address, _ in client.operations(kv.DELETE_PREFIX)[:3]}) == 3


@pytest.mark.source_only
def test_a_partition_that_two_nodes_return_counts_once(client: FakeClient) -> None:
    class TwoLeaders(ClientCore):
        """The routes of a client while a leadership moves."""

        def first_of_each_leader(self, partitions: Any) -> list[int]:
            return sorted(partitions)[:2]

    monkey: Any = client.core
    monkey.__class__ = TwoLeaders
    sweep = prefixes.Sweep(key_scans.COUNT, b"", client.core)
    asked = sweep.next_call()
    assert [partition for partition, _ in asked.parts] == [0, 1]
    pages = [((0,), ((1, -1, 0, 7), (2, 5, 0, 3))), ((), ((1, -1, 0, 7), (2, 5, 0, 3)))]
    assert sweep.take(pages) == [(1, 0, 7), (2, 0, 3)]
    assert sweep.next_call().parts[0] == (2, count_command(b"", position=5))


def test_a_prefix_with_a_tag_is_read_in_one_partition(client: FakeClient) -> None:
    partition = client.world.partition("tag")
    sweep = prefixes.Sweep(key_scans.SCAN, b"b:{tag}", client.core)
    results = outcome(client, sweep.next_call())
    ((finished, pages),) = results
    assert [*finished, *(page[0] for page in pages)] == [partition]
    assert len(prefixes.keys_in(sweep.take(results), as_bytes=False)) == 50
    assert not sweep.is_open
    assert run_flow(client, prefixes.delete(b"b:{tag}", client.core)) == 50


@pytest.mark.parametrize("prefix", [b"", b"a", b"{", b"{a", b"}{a", b"{}", b"{}{a}"])
def test_a_prefix_without_a_complete_tag_has_no_slot(prefix: bytes) -> None:
    assert prefix_slot(prefix) is None


@pytest.mark.parametrize("prefix", [b"{a}", b"}x{a}y", b"{{a}", b"{a}{"])
def test_all_keys_with_a_tagged_prefix_have_its_slot(prefix: bytes) -> None:
    assert {key_slot(prefix + rest) for rest in (b"", b"b", b"}", b"{b}")} == {prefix_slot(prefix)}
