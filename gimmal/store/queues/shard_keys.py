"""The keys of a queue's shards. The key of a shard determines its partition."""

from gimmal.wire import limits
from gimmal.wire.commands import Key


def has_tag(queue: bytes) -> bool:
    """Return whether the name of a queue has a `{tag}`. Such a queue has one shard, in the slot of the tag."""
    start = queue.find(b"{") + 1
    return start > 0 and queue.find(b"}", start) > start


def shard_key(queue: bytes, number: int) -> bytes:
    """Return the key whose slot a shard of a queue is in. The `/` keeps the keys of all queues different."""
    return queue + b"/" if has_tag(queue) else b"{%b/%d}" % (queue, number)


def is_shard_of_a_queue(key: bytes, shard_count: int) -> bool:
    """Return whether `shard_key` makes this key for a queue with so many shards. Clients find no other shards."""
    queue, digits = queue_of(key), shard_number(key)
    return (
        0 < len(queue) <= limits.QUEUE_NAME_BYTES_MAX
        and digits.isdigit()
        and int(digits) < shard_count
        and shard_key(queue, int(digits)) == key
        and (shard_count == 1 or not has_tag(queue))
    )


def queue_of(shard: bytes) -> bytes:
    """Return the name of the queue that a shard belongs to, by the key of the shard."""
    return shard[1:-1].rpartition(b"/")[0] if shard.endswith(b"}") else shard[:-1]


def shard_number(shard: bytes) -> bytes:
    """Return the digits of a shard's number, by its key. A queue with a hash tag has only shard 0."""
    return shard[:-1].rpartition(b"/")[2] if shard.endswith(b"}") else b"0"


def notices_key(shard: bytes) -> bytes:
    """Return the key of the queue with a shard's death notices. The shard's key is its hash tag: they share a log."""
    return b"%b.deaths%b/" % (queue_of(shard), shard)


class ShardKey(Key):
    """The key of a shard. Permissions are granted for the name of its queue."""

    def name_of(self, key: bytes) -> bytes:
        return queue_of(key)
