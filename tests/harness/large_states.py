"""Partitions and leaders with much data, for the tests that no step of a node does work for each key or message.

A step is what a node does without looking at its sockets.
"""

import math
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from gimmal.cluster.table import ALIVE, NodeRow, PartitionRow, Table
from gimmal.hashing import PARTITIONS_DEFAULT, key_slot, partition_of
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.store import keys as kv, members
from gimmal.store.collection import SORTED_SET, pack_score
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands, peek
from gimmal.store.queues.reads import QUEUE_STATS
from gimmal.store.queues.replay import CREATE_GROUP_SINCE
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Command, Incarnation, Instant
from gimmal.version import FEATURE_LEVEL
from gimmal.wire.commands import keys_of
from gimmal.wire.limits import SESSION_IDLE_MS_MAX, SESSIONS_MAX
from gimmal.wire.messages import Reply, Request
from gimmal.wire.queue_settings import given_of

QUEUE, GROUP, CLIENT = b"queue", b"default", bytes(16)
BATCH = 500
_LIFE_MS = 3_600_000


class Partition:
    """The state of a partition with a queue, which the methods fill with `count` items of one kind."""

    def __init__(self, count: int) -> None:
        self.engine = Engine(Footprint())
        self._count = count
        self._seq = 0
        self.apply(commands.DECLARE, QUEUE, (None,) * 9)

    def apply(self, *command: Any) -> Any:
        self._seq += 1
        return self.engine.apply(self._seq, (1, 1_000, 0, 0, 0, command))

    def _batches(self) -> Iterator[range]:
        return (range(first, min(first + BATCH, self._count)) for first in range(0, self._count, BATCH))

    def keys(self) -> None:
        for numbers in self._batches():
            self.apply(kv.SET_MANY, tuple(item for one in numbers for item in (b"%d" % one, bytes(100))), 60_000)

    def sorted_set(self) -> None:
        for numbers in self._batches():
            pairs = tuple(item for one in numbers for item in (b"%d" % one, pack_score(one * 7_919 % 100_003)))
            self.apply(members.PUT_MEMBERS, b"board", SORTED_SET, pairs, 0, 0, None)

    def messages(self, *, options: tuple[int, int, int] = (0, 0, 0), per_key: int = 0, has_ids: bool = False) -> None:
        for numbers in self._batches():
            rows = tuple(
                (bytes(100), b"%d" % (one // per_key) if per_key else b"", b"%d" % one if has_ids else b"")
                for one in numbers
            )
            self.apply(commands.PRODUCE, QUEUE, options, rows)

    def deliveries(self, *, requeues: bool | None = None) -> None:
        """Deliver all messages. They stay in flight, wait for a retry, or become dead letters."""
        self.messages()
        for request, _ in enumerate(self._batches(), 1):
            granted = self.apply(commands.GRANT, QUEUE, GROUP, (CLIENT, b"worker"), request, (BATCH, 0))
            if requeues is not None:
                self.apply(commands.NACK, QUEUE, GROUP, CLIENT, granted, (requeues, 60_000), b"failed")

    def groups(self, *, purges: bool = False) -> None:
        for name in (b"a", b"b", b"c"):
            self.engine.queues.shards[QUEUE].add_group(name)
        self.messages()
        if purges:
            self.apply(commands.PURGE, QUEUE, b"a")

    def retained(self) -> None:
        """Retain all messages, of which a group replays the first ones."""
        self.apply(commands.DELETE_GROUP, QUEUE, GROUP)
        self.apply(commands.UPDATE, QUEUE, given_of(retention=60_000))
        self.messages()
        self.apply(CREATE_GROUP_SINCE, QUEUE, GROUP, 0)
        self.apply(commands.GRANT, QUEUE, GROUP, (CLIENT, b"worker"), 1, (BATCH, 0))


KINDS: dict[str, Callable[[Partition], None]] = {
    "keys": Partition.keys,
    "sorted-set": Partition.sorted_set,
    "ready": Partition.messages,
    "delayed": partial(Partition.messages, options=(60_000, 0, 0)),
    "expiring": partial(Partition.messages, options=(0, 60_000, 0)),
    "priority": partial(Partition.messages, options=(0, 0, 1)),
    "own-key": partial(Partition.messages, per_key=1),
    "key-pairs": partial(Partition.messages, per_key=2),
    "one-key": partial(Partition.messages, per_key=sys.maxsize),
    "dedup-id": partial(Partition.messages, has_ids=True),
    "in-flight": Partition.deliveries,
    "retried": partial(Partition.deliveries, requeues=True),
    "dead": partial(Partition.deliveries, requeues=False),
    "3-groups": Partition.groups,
    "1-purged": partial(Partition.groups, purges=True),
    "retained": Partition.retained,
}


Steps = Callable[[str, Callable[[], None]], None]
"""Runs a step, which belongs to the phase with the given name."""


class Leader:
    """The data plane of a single node. Each of its turns is a step, under the name of the present `phase`."""

    def __init__(self, step: Steps, partitions: int, limits: MemoryLimits | None = None) -> None:
        self.phase = "fill"
        self._step = step
        self._now = Instant(1_000.0, 1_700_000_000_000)
        self._number = 0
        node = NodeRow("n1", 1, bytes(16), "n1/1", "", 1, ALIVE, "n1:1", (), 1)
        row = PartitionRow("n1", 1, 1, ("n1",), (Incarnation("n1", 1),))
        self._table = Table(
            cluster=bytes(16),
            version=1,
            voters=("n1/1",),
            nodes=(node,),
            partitions=(row,) * partitions,
            level=FEATURE_LEVEL,
        )
        self.plane = DataPlane("n1", limits or MemoryLimits(), Random(1), self._now)
        self.plane.on_lease(math.inf)
        self.plane.adopt(self._table, 1, self._now)
        self._flow_token = 0

    def _turn(self, event: Callable[[], None] = lambda: None) -> None:
        def turn() -> None:
            event()
            self.plane.tick(self._now)
            for _, reply in self.plane.drain():
                assert isinstance(reply, Reply)
                assert not reply.refusals, reply.refusals
                self._flow_token = reply.flow_token
            self.plane.drain_for_nodes(self._now)

        self._step(self.phase, turn)

    def call(self, *command: Any) -> None:
        """Run a turn with one operation."""
        self.send(partition_of(key_slot(keys_of(command)[0]), len(self._table.partitions)), [command])

    def send(self, partition: int, batch: list[Command]) -> None:
        """Run a turn with one request, a tenth of a millisecond after the last."""
        operations = tuple((number, partition, 0, 0, 0, one) for number, one in enumerate(batch, self._number + 1))
        self._number += len(batch)
        self._advance(0.0001)
        request = Request(bytes(16), 0, 0, 1, self._flow_token, 5_000, operations)
        self._turn(partial(self.plane.receive, b"peer", request, self._now))

    def _advance(self, seconds: float) -> None:
        at_s = self._now.seconds + seconds
        self._now = Instant(at_s, 1_700_000_000_000 + int((at_s - 1_000) * 1_000))

    def wait(self, seconds: float = 0.0) -> None:
        """Let time pass, and run turns until nothing is due."""
        self._advance(seconds)
        self._turn()
        while self.plane.next_deadline() <= self._now.seconds:
            self._turn()

    def lead_again(self) -> None:
        """Begin a new epoch in all partitions at once, as after a restart or a failover."""
        self.phase = "lead"
        version = self._table.version + 1
        rows = [row._replace(epoch=version, version=version, changed_at=version) for row in self._table.partitions]
        self._table = replace(self._table, version=version, partitions=tuple(rows))
        self._turn(partial(self.plane.adopt, self._table, 1, self._now))
        self.wait()

    def set_keys(self, first: int, end: int, batch: int) -> None:
        """Write the keys with these numbers, with a TTL."""
        for start in range(first, end, batch):
            names = [b"{%d}%d" % (start, number) for number in range(start, min(start + batch, end))]
            self.call(kv.SET_MANY, tuple(item for name in names for item in (name, bytes(100))), _LIFE_MS)

    def produce(self, count: int, batch: int, options: tuple[int, int, int]) -> None:
        """Add messages to the queue."""
        for start in range(0, count, batch):
            self.call(commands.PRODUCE, QUEUE, options, ((bytes(100), b"", b""),) * min(batch, count - start))


def refresh_keys(count: int, step: Steps, *, partitions: int, evicts: bool = False, batch: int = BATCH) -> None:
    """Write keys with a TTL three times, lead them anew, and let them expire. If it `evicts`, replace them before."""
    leader = Leader(step, partitions, MemoryLimits(count, None, "lru") if evicts else None)
    leader.set_keys(0, count, batch)
    leader.phase = "refresh"
    for _ in range(2):
        leader.set_keys(0, count, batch)
    leader.lead_again()
    if evicts:
        leader.phase = "evict"
        for first in range(count, 2 * count, batch):
            leader.set_keys(first, first + batch, batch)
            leader.wait()
        assert leader.plane.status()["entries"] == count
    leader.phase = "expire"
    leader.wait(2 * _LIFE_MS / 1_000)
    assert leader.plane.status()["entries"] == 0


def expire_messages(count: int, step: Steps, *, priority: int = 0, batch: int = BATCH) -> None:
    """Let messages expire behind older ones that stay, after a new epoch."""
    leader = Leader(step, 1)
    leader.call(commands.DECLARE, QUEUE, given_of())
    leader.produce(count // 10, batch, (0, 0, priority))
    leader.produce(count, batch, (0, _LIFE_MS, priority))
    leader.lead_again()
    leader.phase = "expire"
    leader.wait(2 * _LIFE_MS / 1_000)
    assert len(leader.plane.serving.leadership.queues[0].shards[QUEUE].messages) == count // 10


def hold_messages(count: int, step: Steps, *, batch: int = BATCH) -> None:
    """Deliver all messages, and begin a new epoch."""
    leader = Leader(step, 1)
    leader.call(commands.DECLARE, QUEUE, given_of())
    leader.produce(count, batch, (0, 0, 0))
    leader.phase = "deliver"
    for request in range(1, count // batch + 1):
        leader.call(commands.CONSUME, QUEUE, GROUP, (CLIENT, b"worker"), request, (batch, 0, 0, 0))
    leader.lead_again()
    assert len(leader.plane.serving.leadership.queues[0].shards[QUEUE].groups[GROUP].in_flight) == count


def count_messages(count: int, step: Steps, *, per_key: int, batch: int = BATCH) -> None:
    """Ask for the counts of a backlog with group keys, as the live page does each second."""
    leader = Leader(step, 1)
    leader.call(commands.DECLARE, QUEUE, given_of())
    for start in range(0, count, batch):
        rows = tuple((bytes(100), b"%d" % (number // per_key), b"") for number in range(start, start + batch))
        leader.call(commands.PRODUCE, QUEUE, (0, 0, 0), rows)
    leader.phase = "stats"
    leader.call(QUEUE_STATS, QUEUE, GROUP)


def show_jobs(count: int, step: Steps, *, batch: int = BATCH) -> None:
    """Answer the requests of a dashboard, for a backlog with a tenth as many dead letters."""
    leader = Leader(step, 1)
    leader.call(commands.DECLARE, QUEUE, given_of())
    group = leader.plane.serving.leadership.queues[0].shards[QUEUE].groups[GROUP]
    for _ in range(0, count + count // 10, batch):
        leader.call(commands.PRODUCE, QUEUE, (0, 0, 0), ((bytes(100), b"", b""),) * batch)
    for request in range(1, count // 10 + 1, batch):
        leader.call(commands.CONSUME, QUEUE, GROUP, (CLIENT, b"worker"), request, (batch, 0, 0, 0))
        held = tuple((number, delivery.token) for number, delivery in group.in_flight.items())
        leader.call(commands.NACK, QUEUE, GROUP, CLIENT, held, (False, None), b"x" * 1_000)
    leader.phase = "show"
    leader.send(0, [(peek.LIST_HEALTH, b"")])
    for state in range(peek.DEAD + 1):
        leader.call(peek.LIST_MESSAGES, QUEUE, GROUP, state, batch)
    leader.send(0, [(peek.INSPECT, QUEUE, GROUP, number) for number in group.oldest_dead(min(25, batch))])
    leader.phase = "retry-all"
    while group.dead:
        leader.call(commands.REDRIVE, QUEUE, GROUP, batch)


def close_sessions(count: int, step: Steps, *, batch: int = BATCH) -> None:
    """Let all write sessions become idle at once, as after an outage."""
    partitions = 1 if count <= SESSIONS_MAX else PARTITIONS_DEFAULT
    leader = Leader(step, partitions)
    for number in range(count // batch):
        leader.send(number % partitions, [(OPEN_SESSION,)] * batch)
    leader.phase = "close"
    leader.wait(SESSION_IDLE_MS_MAX / 1_000 + 1)
    while any(replica.engine.sessions.write_sessions for replica in leader.plane.serving.served.values()):
        leader.wait(0.1)


OF_LEADERS: dict[str, Callable[..., None]] = {
    "leader-ttl": partial(refresh_keys, partitions=PARTITIONS_DEFAULT),
    "leader-ttl-one-partition": partial(refresh_keys, partitions=1),
    "leader-lru": partial(refresh_keys, partitions=PARTITIONS_DEFAULT, evicts=True),
    "leader-lru-one-partition": partial(refresh_keys, partitions=1, evicts=True),
    "leader-expiring": expire_messages,
    "leader-expiring-priority": partial(expire_messages, priority=1),
    "leader-in-flight": hold_messages,
    "leader-stats-key-pairs": partial(count_messages, per_key=2),
    "leader-stats-long-keys": partial(count_messages, per_key=1_000),
    "leader-dashboard": show_jobs,
    "leader-sessions": close_sessions,
}
