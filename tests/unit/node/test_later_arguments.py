"""A command gains an option as a later argument, which needs its feature level. Without it, nothing changes."""

from dataclasses import replace
from unittest import mock

import pytest

from gimmal import version
from gimmal.client.core.calls import Call
from gimmal.cluster.meta.commands import ENABLE_LEVEL
from gimmal.store import keys as kv
from gimmal.store.transactions.commands import COMMIT, commit_command
from gimmal.wire.commands import (
    CODES,
    COMMANDS,
    KEY,
    as_step,
    is_entry,
    is_request,
    later_argument,
    level_of,
    size_of,
    steps_of,
    with_steps,
)
from gimmal.wire.messages import AdminRequest, Refusal
from gimmal.wire.permissions import WRITE
from gimmal.wire.schema import BOOL, NATURAL, Bytes, Extended
from tests.harness.cluster.fake_network import World, three_nodes
from tests.harness.cluster.stored_node import StoredNode
from tests.harness.cluster.tables import with_leaders, with_node

ADD = CODES - 1
PLAIN = ADD, b"k", (0,)
LEVEL = version.FEATURE_LEVEL


class Options:
    """Declares the write `add`, which adds 1 to a counter, and has gained options in two releases."""

    def __init__(self):
        settings = Extended(NATURAL, NATURAL, required=1, since={1: (LEVEL, "colour")})
        kv.PART.write(ADD, "add", self.add, KEY, settings, permission=WRITE)
        as_step(ADD)
        self.amount = later_argument("amount", NATURAL, ADD, since=LEVEL, default=1)
        self.note = later_argument("note", Bytes(0, 1_000), ADD, since=LEVEL + 1, default=b"")

    def add(self, keys, seq, now_ms, command):
        return COMMANDS[kv.INCR].write(keys, seq, now_ms, kv.incr_command(command[1], self.amount.of(command)))


@pytest.fixture
def options():
    with mock.patch.dict(COMMANDS):
        yield Options()


def test_a_command_ends_with_its_last_option_that_is_no_default(options):
    noted = options.note.added_to(PLAIN, b"why")
    assert noted == (*PLAIN, 1, b"why")
    assert options.amount.added_to(noted, 5) == (*PLAIN, 5, b"why")
    assert options.note.added_to(noted, b"") == options.amount.added_to(PLAIN, 1) == PLAIN
    assert [options.amount.of(one) for one in (PLAIN, (*PLAIN, 5))] == [1, 5]
    assert [options.note.of(one) for one in (PLAIN, (*PLAIN, 5), noted)] == [b"", b"", b"why"]
    assert size_of(noted) == size_of(PLAIN) + len(b"why")


def test_options_are_checked_in_requests_logs_and_steps(options):
    for ending, is_valid in [((), True), ((5,), True), ((5, b""), True), ((-1,), False), ((5, b"", 0), False)]:
        for command in ((*PLAIN, *ending), commit_command(bytes(16), ((*PLAIN, *ending),))):
            assert is_request(command) is is_entry(command) is is_valid
    assert not is_request((ADD, b"", (0,), 5))


def test_a_command_needs_the_level_of_the_options_that_it_has(options):
    assert level_of(PLAIN) == (version.OLDEST_LEVEL, "add")
    assert level_of((*PLAIN, 5)) == (LEVEL, "add with amount")
    assert level_of((ADD, b"k", (0, 7))) == (LEVEL, "add with colour")
    steps = PLAIN, (*PLAIN, 5, b"why"), (*PLAIN, 5)
    assert level_of(commit_command(bytes(16), steps)) == (LEVEL + 1, "add with note in a transaction")


def test_a_transaction_can_gain_an_argument_behind_its_steps(options, monkeypatch):
    monkeypatch.setattr(COMMANDS[COMMIT], "later", [])
    hurries = later_argument("hurries", BOOL, COMMIT, since=LEVEL, default=False)
    command = with_steps(hurries.added_to(commit_command(bytes(16), (PLAIN,)), value=True), (PLAIN, PLAIN))
    assert is_request(command)
    assert (steps_of(command), hurries.of(command)) == ((PLAIN, PLAIN), True)


@pytest.mark.slow
def test_an_option_waits_for_its_level_and_a_stored_entry_keeps_its_effect(options):
    with mock.patch.object(version, "FEATURE_LEVEL", LEVEL - 1):
        node = StoredNode()
        assert node.ask(PLAIN) == 1
    node.kill()
    node.start()
    assert node.ask((*PLAIN, 10)) is node.ask((ADD, b"k", (0, 7))) is Refusal.NOT_ENABLED
    assert node.ask(commit_command(bytes(16), ((*PLAIN, 10),))) is Refusal.NOT_ENABLED
    node.core.receive(b"operator", AdminRequest(b"", 0, 0, 0, (ENABLE_LEVEL, LEVEL)), node.instant())
    node.wait(0.1)
    assert node.ask((*PLAIN, 10)) == 11
    node.kill()
    node.start()
    assert node.ask(PLAIN) == 12


def table_with_level(level):
    table = three_nodes()
    return replace(table, level=level, nodes=tuple(row._replace(max_level=level) for row in table.nodes))


def start(client, command):
    return client.call(lambda _: Call([(client.world.partition("k"), command)], list))


def test_a_client_that_has_slept_through_the_upgrade_can_use_an_option(options):
    world = World(table=table_with_level(LEVEL - 1))
    client, table = world.writer(), table_with_level(LEVEL)
    for row in table.nodes:
        table = with_node(table, row.name, incarnation=row.incarnation + 10)
    world.become(with_leaders(table, {number: row.leader for number, row in enumerate(table.partitions)}))
    longer = start(client, (*PLAIN, 10))
    world.run(3)
    assert longer.result() == [10]


def test_a_client_waits_for_a_leader_that_learns_of_the_level_after_it(options):
    world = World(table=table_with_level(LEVEL - 1))
    world.become(table := with_leaders(world.table, {world.partition("k"): "n2"}))
    world.become(enabled := replace(table, level=LEVEL, version=table.version + 1), ("n1",))
    longer = start(world.writer(), (*PLAIN, 10))  # its seed is n1
    world.run(0.2)
    assert not longer.is_done
    world.become(enabled)
    world.run(2)
    assert longer.result() == [10]
