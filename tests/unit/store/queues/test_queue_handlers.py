"""Replies to queue commands when the queue or group is missing or different."""

from typing import Any

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import DEAD_LETTERS, DESCRIBE, QUEUE_STATS
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import LATER, TABLE, VERSION, Settings
from tests.unit.store.queues.queue_partition import ADA, DEFAULT, DONE, QUEUE, STALE, QueuePartition, refusal_of

OTHER = b"{other/0}"
NONE = (None,) * 9
DELIVERIES = ((2, 3),)


@pytest.fixture
def queue() -> QueuePartition:
    return QueuePartition()


# -- declare ---------------------------------------------------------


def test_a_new_queue_has_the_given_settings_and_defaults(queue: QueuePartition) -> None:
    given = (5, None, None, None, 2, None, None, None, None)
    settings = Settings(max_attempts=5, shards=2, version=2).to_wire()
    assert queue.apply(queue_commands.DECLARE, OTHER, given) == settings
    assert queue.apply(queue_commands.DECLARE, OTHER, NONE) == settings, "none given: the stored ones apply"
    assert queue.apply(queue_commands.DECLARE, OTHER, settings) == settings
    assert queue.engine.read(0, (DESCRIBE, OTHER)) == (settings, (DEFAULT,))


@pytest.mark.parametrize("place", [place for place in range(LATER) if place != VERSION])
def test_a_setting_that_differs_from_the_stored_one_is_a_mismatch(queue: QueuePartition, place: int) -> None:
    setting = TABLE[place]
    given = [setting.high if row is setting else None for row in TABLE[:LATER]]
    before = queue.engine.digest()
    result = queue.apply(queue_commands.DECLARE, QUEUE, tuple(given))
    assert refusal_of(result) is Refusal.SETTINGS_MISMATCH
    assert result.text == f"{setting.name} is {setting.shown(Settings()[place])}, not {setting.shown(setting.high)}"
    assert queue.engine.digest() == before


def test_message_numbers_begin_at_the_entry_that_declared_the_shard() -> None:
    queue = QueuePartition()
    queue.seq = 500
    queue.apply(queue_commands.DECLARE, OTHER, NONE)
    assert queue.apply(*queue_commands.produce_command(OTHER, ((b"p", b"", b""),))) == (502,)


# -- no queue, no group ---------------------------------------------------------

WITH_A_GROUP: dict[str, tuple[Any, ...]] = {
    "ack": (queue_commands.ACK, ADA[0], DELIVERIES),
    "nack": (queue_commands.NACK, ADA[0], DELIVERIES, (True, None), b""),
    "release": (queue_commands.RELEASE, ADA[0], DELIVERIES),
    "extend": (queue_commands.EXTEND, ADA[0], DELIVERIES, 9),
    "redrive": (queue_commands.REDRIVE, 1),
    "purge": (queue_commands.PURGE_DEAD_LETTERS, 1),
    "purge waiting": (queue_commands.PURGE,),
    "stats": (QUEUE_STATS,),
    "dead letters": (DEAD_LETTERS, 0, 1),
}


def ask(queue: QueuePartition, shard: bytes, group: bytes, code: int, *arguments: Any) -> Any:
    if COMMANDS[code].read is not None:
        return queue.engine.read(0, (code, shard, group, *arguments))
    return queue.apply(code, shard, group, *arguments)


@pytest.mark.parametrize("name", WITH_A_GROUP)
def test_client_commands_without_a_queue_or_group_are_refused(queue: QueuePartition, name: str) -> None:
    before = queue.engine.digest()
    assert refusal_of(ask(queue, OTHER, DEFAULT, *WITH_A_GROUP[name])) is Refusal.NO_QUEUE
    assert refusal_of(ask(queue, QUEUE, OTHER, *WITH_A_GROUP[name])) is Refusal.NO_GROUP
    assert queue.engine.digest() == before


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        (queue_commands.PRODUCE, ((0, 0, 0), ((b"p", b"", b""),))),
        (queue_commands.CREATE_GROUP, (b"g",)),
        (queue_commands.DELETE_GROUP, (b"g",)),
    ],
)
def test_produce_and_group_commands_without_a_queue_are_refused(
    queue: QueuePartition, code: int, arguments: tuple[Any, ...]
) -> None:
    assert refusal_of(queue.apply(code, OTHER, *arguments)) is Refusal.NO_QUEUE
    assert refusal_of(queue.engine.read(0, (DESCRIBE, OTHER))) is Refusal.NO_QUEUE


@pytest.mark.parametrize(("shard", "group"), [(OTHER, DEFAULT), (QUEUE, OTHER)])
def test_proposals_of_the_leader_without_a_queue_do_nothing(queue: QueuePartition, shard: bytes, group: bytes) -> None:
    before = queue.engine.digest()
    assert queue.apply(queue_commands.GRANT, shard, group, ADA, 1, (1, 0)) == ()
    assert queue.apply(queue_commands.LEASE_EXPIRED, shard, group, DELIVERIES) == 0
    assert queue.apply(queue_commands.CANCEL_GRANT, shard, group, ADA[0], 1) == 0
    assert queue.apply(queue_commands.CONSUMER_LOST, shard, ADA[0], True) == 0
    assert queue.engine.digest() == before


# -- batches ---------------------------------------------------------


def test_each_delivery_has_its_own_outcome(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    queue.grant(2)
    token = queue.seq
    assert queue.nack(1, 3, 2, 2, token=token) == [DONE, STALE, DONE, STALE]
    assert queue.stats()["delayed"] == 2


def test_an_expired_lease_returns_the_number_of_requeued_deliveries(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    queue.grant(2)
    assert queue.lease_end(1, 2, 3, 1) == 2


def test_a_lost_client_is_removed_from_all_groups_of_a_shard(queue: QueuePartition) -> None:
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"audit")
    queue.produce(b"a")
    queue.grant()
    queue.grant(group=b"audit")
    assert queue.vanish(ADA, is_counted=True) == 2
    assert queue.stats()["delayed"] == queue.stats(b"audit")["delayed"] == 1


# -- groups, reads ---------------------------------------------------------


def test_groups_are_listed_in_the_order_of_their_creation(queue: QueuePartition) -> None:
    assert queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"b") is True
    assert queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"a") is True
    assert queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"a") is False
    assert queue.apply(queue_commands.DELETE_GROUP, QUEUE, b"b") is True
    assert queue.apply(queue_commands.DELETE_GROUP, QUEUE, b"b") is False
    assert queue.engine.read(0, (DESCRIBE, QUEUE))[1] == (DEFAULT, b"a")


def test_the_number_of_groups_is_limited(queue: QueuePartition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "GROUPS_MAX", 2)
    assert queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"a") is True
    assert refusal_of(queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"b")) is Refusal.INVALID
    assert queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"a") is False


def test_the_list_of_dead_letters_is_limited_by_bytes(queue: QueuePartition, monkeypatch: pytest.MonkeyPatch) -> None:
    queue.produce(*[bytes(10)] * 5)
    queue.grant(5)
    queue.nack(1, 2, 3, 4, 5, requeue=False)
    assert len(queue.read(DEAD_LETTERS, DEFAULT, 0, 3)) == 3
    monkeypatch.setattr(limits, "GRANT_BYTES_MAX", 20)
    assert len(queue.read(DEAD_LETTERS, DEFAULT, 0, 5)) == 2


def test_a_read_changes_nothing(queue: QueuePartition) -> None:
    queue.produce(b"a", delay=5)
    before = queue.engine.digest()
    queue.now_ms += 10
    queue.stats()
    queue.letters()
    assert queue.engine.digest() == before
