"""A queue of one shard with replicas on a few nodes, and consumers that send requests to its leader.

queue = ReplicatedQueue(max_attempts=2)   n1 leads; n2 and n3 follow
number = queue.consume(ANNA)             send CONSUME; `got(number)` returns its result, NOTHING while it waits
queue.wait(3.0, ANNA)                    advance the time by 3 s; Anna's client sends keepalives to all nodes
queue.fail_over()                        n1 fails, and n2 leads
"""

from itertools import product
from typing import Any

from gimmal.node.data.memory import MemoryLimits
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.store.queues import Settings, commands as queue_commands
from gimmal.store.queues.reads import QUEUE_STATS
from gimmal.version import FEATURE_LEVEL
from gimmal.wire.messages import KeepAlive
from gimmal.wire.queue_settings import LATER
from tests.harness.cluster.data_planes import CLUSTER, DataPlanes, home

SHARD = b"{tasks/0}"
ANNA, BEN = b"a" * 16, b"b" * 16
NOTHING: Any = "nothing"


class ReplicatedQueue:
    """A queue with one shard. The first node leads it initially."""

    def __init__(
        self, *names: str, max_memory_bytes: int | None = None, level: int = FEATURE_LEVEL, **settings: int
    ) -> None:
        self.planes = DataPlanes(*names, memory=MemoryLimits(None, max_memory_bytes), level=level)
        self.leader = self.planes.planes.keys().__iter__().__next__()
        self.requests = 0
        self.clients: dict[int, bytes] = {}  # by number of the consume request
        self.call(queue_commands.DECLARE, tuple(settings.get(field) for field in Settings._fields[:LATER]))
        (replica,) = (
            replica
            for replica in self.planes[self.leader].serving.replica_manager.replicas.values()
            if replica.engine.queues.shards
        )
        self.first = replica.engine.queues.shards[SHARD].last  # subtracted from message numbers

    def call(self, code: int, *arguments: Any) -> Any:
        return self.planes.call(self.leader, (code, SHARD, *arguments))[0]

    def produce(
        self, *payloads: bytes, delay_ms: int = 0, group_key: bytes = b"", expires_ms: int = 0, priority: int = 0
    ) -> tuple[int, ...]:
        numbers: tuple[int, ...] = self.call(
            queue_commands.PRODUCE,
            (delay_ms, expires_ms, priority),
            tuple((payload, group_key, b"") for payload in payloads),
        )
        return numbers

    def consume(
        self,
        client: bytes = ANNA,
        most: int = 1,
        wait_ms: int = 5_000,
        request: int = 0,
        consumer: bytes = b"worker",
        *,
        credit: int = 0,
    ) -> int:
        """Send CONSUME and return its number, the argument of `got`."""
        self.requests += not request
        wanted = (most, wait_ms, 0, credit)
        command = (queue_commands.CONSUME, SHARD, b"default", (client, consumer), request or self.requests, wanted)
        number = self.planes.send(self.leader, command, milliseconds_left=wait_ms + 5_000)[0]
        self.clients[number] = client
        self.planes.settle()
        return number

    def got(self, number: int) -> Any:
        """Return the payloads that a consume request received, or NOTHING while it waits."""
        reply = self.planes.replies.get(number, NOTHING)
        return [row[-1] for row in reply] if type(reply) is tuple else reply

    def rows(self, number: int) -> Any:
        return self.planes.replies[number]

    def deliveries(self, number: int) -> tuple[tuple[int, int], ...]:
        return tuple((row[0], row[1]) for row in self.rows(number))

    def held(self, number: int) -> tuple[bytes, tuple[tuple[int, int], ...]]:
        """Return the arguments that settle the messages of a consume request: its client and the deliveries."""
        return self.clients[number], self.deliveries(number)

    def stats(self) -> dict[str, int]:
        names = ("pending", "in_progress", "completed", "dead_letter", "delayed", "redelivered", "expired", "oldest_ms")
        return dict(zip(names, self.call(QUEUE_STATS, b"default"), strict=True))

    def wait(self, seconds: float, *present: bytes) -> None:
        """Advance the time while some clients send keepalives."""
        planes = self.planes
        ends_at = planes.now + seconds
        while planes.now < ends_at:
            for plane, client in product(planes.planes.values(), present):
                plane.receive(b"peer", KeepAlive(CLUSTER, 0, 0, 0, client), planes.instant())
            planes.run(min(0.25, ends_at - planes.now))

    def fail_over(self) -> None:
        """Fence n1 and make n2 the leader."""
        planes = self.planes
        planes.cuts.add("n1")
        planes.fence("n1")
        planes.change(leader="n2", in_sync=planes.in_sync("n2", "n3"))
        planes.adopt("n2", "n3")
        planes.settle()
        self.leader = "n2"

    def transfer_leadership(self, name: str) -> None:
        """Transfer leadership to another node."""
        self.begin_transfer(name)
        self.elect(name)

    def begin_transfer(self, name: str) -> None:
        """Start a transfer: the leader stops accepting writes. The meta group has not decided yet."""
        partition, row = home((queue_commands.CONSUME, SHARD)), self.planes.table.partitions[0]
        transfer = LeadershipTransfer(partition, row.epoch, row.version, name)
        self.planes[self.leader].transfer_leaderships([transfer], self.planes.instant())
        self.planes.settle()

    def elect(self, name: str) -> None:
        """Make another node the leader without a failure."""
        self.planes.change(leader=name)
        self.planes.adopt()
        self.planes.settle()
        self.leader = name
