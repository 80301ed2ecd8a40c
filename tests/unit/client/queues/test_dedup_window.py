"""The setting `dedup_window`, from the client to the timer of the leader."""

import math
from typing import Any

import pytest

from gimmal import InvalidArgument, QueueSettingsMismatch
from gimmal.client.queues import admin
from gimmal.store.queues.peek import LIST_ALL
from gimmal.wire import limits
from gimmal.wire.commands import level_of
from tests.harness.cluster.queue_world import Handle, QueueWorld

pytestmark = pytest.mark.slow


def listed(queue: Handle) -> Any:
    (summary,) = queue.now(queue.begin(admin.queues(queue.client.book)))
    return summary.settings


def listed_window(queue: Handle) -> Any:
    return listed(queue)["dedup_window"]


def test_the_leader_drops_ids_when_the_window_has_passed() -> None:
    world = QueueWorld()
    queue = world.client().queue("q", dedup_window=2)
    for seconds, left in ((1, 1), (3, 0)):
        queue.now(queue.produce("page", dedup_id="url"))
        world.run(seconds)
        assert queue.now(queue.begin(admin.forget_dedup_ids(queue.shards))) == left


def test_other_code_cannot_shorten_the_window() -> None:
    world = QueueWorld()
    queue = world.client().queue("q", dedup_window=math.inf)
    queue.now(queue.begin(queue.shards.declare_completely()))
    without, shorter = world.client().queue("q"), world.client().queue("q", dedup_window=60)
    without.now(without.begin(without.shards.declare_completely()))
    with pytest.raises(QueueSettingsMismatch, match="dedup_window"):
        shorter.now(shorter.produce("page"))
    assert listed_window(queue) == limits.TTL_MS_MAX / 1000


def test_a_listing_has_the_setting() -> None:
    queue = QueueWorld().client().queue("q", dedup_window=7)
    queue.declare()
    assert listed_window(queue) == 7
    for later in ((), (True,)):  # the function of a client with few permissions is no argument
        assert level_of((LIST_ALL, b"", *later, bool)) == level_of((LIST_ALL, b"", *later))


def test_a_window_is_above_zero_and_needs_one_shard() -> None:
    client = QueueWorld().client()
    with pytest.raises(InvalidArgument, match="above 0"):
        client.queue("q", dedup_window=0)
    with pytest.raises(InvalidArgument, match="dedup_window needs shards=1"):
        client.queue("q", dedup_window=1, shards=2)


def test_the_listed_settings_of_a_queue_with_shards_can_be_given_again() -> None:
    queue = QueueWorld().client().queue("q", shards=2)
    queue.declare()
    copy = QueueWorld().client().queue("q", **listed(queue))
    copy.declare()
    assert listed(copy) == listed(queue)
