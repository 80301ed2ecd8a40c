"""The state of a partition with one queue. Each command is applied as the next log entry."""

from typing import Any

from gimmal.store import snapshot
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.finished import FINISHED_BYTES
from gimmal.store.queues.group import Group
from gimmal.store.queues.message import Delivery
from gimmal.store.queues.reads import DEAD_LETTERS, QUEUE_STATS
from gimmal.store.queues.shard import GROUP_BYTES, SHARD_BYTES, Shard
from gimmal.store.results import Refused
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.commands import is_entry
from gimmal.wire.messages import Refusal

QUEUE, DEFAULT = b"{tasks/0}", b"default"
ADA, BOB = (b"a" * 16, b"Ada"), (b"b" * 16, b"Bob")
DONE, STALE = int(queue_commands.Outcome.DONE), int(queue_commands.Outcome.STALE)


class QueuePartition:
    """A queue whose messages are numbered 1, 2, 3, ... in the order of their production.

    By default, commands that settle messages refer to the deliveries of the previous entry.
    """

    def __init__(self, *given: int | None) -> None:
        self.footprint = Footprint()
        self.engine = Engine(self.footprint)
        self.seq = 0
        self.now_ms = 1_000
        self.request = 0
        self.base = 1
        self.granted: tuple[tuple[int, int], ...] = ()
        self.holders: dict[int | None, bytes] = {}  # clients by delivery token
        assert not isinstance(self.apply(queue_commands.DECLARE, QUEUE, (*given, *(None,) * (9 - len(given)))), Refused)
        self.group.is_claimed = True

    @property
    def shard(self) -> Shard:
        return self.engine.queues.shards[QUEUE]

    @property
    def group(self) -> Group:
        return self.shard.groups[DEFAULT]

    @property
    def used_bytes(self) -> int:
        """Return the memory used by messages, after all deleted data is freed."""
        self.engine.deleted.free(10**6)
        assert self.footprint.size_bytes == self.footprint.pinned_bytes
        of_groups = sum(GROUP_BYTES + FINISHED_BYTES * len(group.finished) for group in self.shard.groups.values())
        return self.footprint.pinned_bytes - SHARD_BYTES - of_groups

    def delivery_of(self, number: int) -> Delivery:
        delivery = self.group.delivery_of(number)
        assert delivery is not None
        return delivery

    def apply(self, *command: Any) -> Any:
        assert is_entry(command)
        self.seq += 1
        return self.engine.apply(self.seq, (1, self.now_ms, 0, 0, 0, command))

    def produce(
        self,
        *payloads: bytes,
        delay: int = 0,
        key: bytes = b"",
        dedup_id: bytes = b"",
        expires: int = 0,
        priority: int = 0,
    ) -> Any:
        messages = tuple((payload, key, dedup_id) for payload in payloads)
        result = self.apply(
            *queue_commands.produce_command(QUEUE, messages, delay_ms=delay, expires_ms=expires, priority=priority)
        )
        return result if isinstance(result, Refused) else [number - self.base for number in result]

    def grant(self, most: int = 1, who: tuple[bytes, bytes] = ADA, group: bytes = DEFAULT) -> list[int]:
        self.request += 1
        self.granted = self.apply(queue_commands.GRANT, QUEUE, group, who, self.request, (most, 0))
        self.holders[self.seq] = who[0]
        return [number - self.base for number, _ in self.granted]

    def deliveries(self, numbers: tuple[int, ...], token: int | None) -> Any:
        return tuple((number + self.base, self.seq if token is None else token) for number in numbers)

    def held(self, numbers: tuple[int, ...], token: int | None) -> tuple[bytes, Any]:
        """Return the arguments that settle messages: the client that has them, and the deliveries."""
        return self.holders.get(self.seq if token is None else token, ADA[0]), self.deliveries(numbers, token)

    def ack(self, *numbers: int, token: int | None = None, group: bytes = DEFAULT) -> list[int]:
        return list(self.apply(queue_commands.ACK, QUEUE, group, *self.held(numbers, token)))

    def nack(
        self, *numbers: int, token: int | None = None, requeue: bool = True, delay: int | None = None
    ) -> list[int]:
        how = requeue, delay
        return list(self.apply(queue_commands.NACK, QUEUE, DEFAULT, *self.held(numbers, token), how, b"no"))

    def cancel(self, number: int) -> bool:
        is_cancelled: bool = self.apply(queue_commands.CANCEL_MESSAGE, QUEUE, number + self.base)
        return is_cancelled

    def expire(self, group: bytes = DEFAULT) -> int:
        count: int = self.apply(queue_commands.MESSAGES_EXPIRED, QUEUE, group)
        return count

    def release(self, *numbers: int, token: int | None = None) -> list[int]:
        return list(self.apply(queue_commands.RELEASE, QUEUE, DEFAULT, *self.held(numbers, token)))

    def lease_end(self, *numbers: int, token: int | None = None) -> int:
        ended: int = self.apply(queue_commands.LEASE_EXPIRED, QUEUE, DEFAULT, self.deliveries(numbers, token))
        return ended

    def vanish(self, who: tuple[bytes, bytes], *, is_counted: bool) -> int:
        ended: int = self.apply(queue_commands.CONSUMER_LOST, QUEUE, who[0], is_counted)
        return ended

    def redrive(self, limit: int = 100) -> int:
        count: int = self.apply(queue_commands.REDRIVE, QUEUE, DEFAULT, limit)
        return count

    def purge(self, limit: int = 100) -> int:
        count: int = self.apply(queue_commands.PURGE_DEAD_LETTERS, QUEUE, DEFAULT, limit)
        return count

    def read(self, code: int, group: bytes = DEFAULT, *arguments: Any) -> Any:
        return self.engine.read(self.now_ms, (code, QUEUE, group, *arguments))

    def stats(self, group: bytes = DEFAULT) -> dict[str, int]:
        names = (
            *("pending", "in_progress", "completed", "dead_letter", "delayed", "redelivered", "expired"),
            "oldest_age",
        )
        return dict(zip(names, self.read(QUEUE_STATS, group), strict=True))

    def letters(self) -> Any:
        return self.read(DEAD_LETTERS, DEFAULT, 0, 100)

    def trees(self, bytes_max: int = 1_000) -> list[Any]:
        return [unpack_tree(pack_tree(tree)) for tree in snapshot.chunks(self.engine.freeze(), bytes_max)]


def refusal_of(result: Any) -> Refusal:
    assert isinstance(result, Refused)
    assert result.text
    return result.refusal
