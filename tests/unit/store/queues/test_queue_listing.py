"""The pages of LIST_QUEUES."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import LIST_QUEUES
from gimmal.store.queues.shard_keys import shard_key
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_CLIENTS, Reply
from gimmal.wire.queue_settings import given_of
from tests.unit.store.queues.queue_partition import DEFAULT, QUEUE, QueuePartition

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_groups", [True, False])
def test_a_client_can_decode_each_page_of_many_queues_with_long_names(has_groups: bool) -> None:
    queue = QueuePartition()
    keys = [shard_key(b"{t}%0*d" % (limits.QUEUE_NAME_BYTES_MAX - 3, number), 0) for number in range(1_100)]
    for key in keys:
        queue.apply(queue_commands.DECLARE, key, given_of())
        if not has_groups:
            queue.apply(queue_commands.DELETE_GROUP, key, DEFAULT)
    after, listed = b"", list[bytes]()
    while after or not listed:
        after, rows = queue.engine.read(queue.now_ms, (LIST_QUEUES, after))
        reply = Reply(bytes(16), 1, 0, 1, 0, (1,), ((after, rows),), ())
        assert decode(encode(reply), TO_CLIENTS) == reply
        listed += [row[0] for row in rows]
    assert listed == sorted([*keys, QUEUE])
