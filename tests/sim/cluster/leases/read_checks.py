"""Checks that no read is served under a lease after another leader can accept writes.

A leader accepts writes when the no-op of its epoch has committed. A read that was sent later, by virtual time, and is
served in an earlier epoch may miss a write. So when a leader is ready, the checker reads several times from all nodes
that may still consider themselves leaders.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from gimmal.hashing import key_slot, partition_of
from gimmal.store.collection import HASH
from gimmal.store.keys import GET, GET_MANY
from gimmal.store.members import RANGE, READ_RANGE
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Reply, Request
from tests.harness.cluster.meta_states import CLUSTER
from tests.sim.cluster.leases.host import PARTITIONS, Host, SentDirectly
from tests.sim.violation import Violation

CHECK: Final = "no read under a lease misses a later leader"
_CLIENT: Final = b"client"
KEYS: Final = tuple(
    next(key for key in (b"%d" % count for count in range(999)) if partition_of(key_slot(key), PARTITIONS) == partition)
    for partition in range(PARTITIONS)
)
_AGAIN_AFTER_S: Final = (0.0, 0.001, 0.004, 0.012, 0.03, 0.1, 0.3, 0.6)


def _direct_commands(key):
    """Return what a frame has, for each kind of direct read: of keys, of a collection, and several at once."""
    everything = b"", None, 0, None, False
    count, page = (RANGE, key, HASH, everything, 0), (READ_RANGE, key, HASH, everything, 0, 0)
    return [[(GET, key)], [(GET_MANY, (key,))], [count], [page], [(GET, key), page]]


class _Read(NamedTuple):
    partition: int
    epoch: int
    sent_at: float


class ReadChecks:
    """Sends reads to hosts and checks the replies. `read_later` schedules a call of `read_old` for a partition.

    Before `read`, the caller must set the host's time to the current one, at which the read is sent.
    """

    def __init__(self, hosts: list[Host], read_later: Callable[[float, int], None]) -> None:
        self.counts: Counter[str] = Counter()
        self._hosts = hosts
        self._read_later = read_later
        # The latest epoch of each partition with a leader that accepts writes, and the time since when it does:
        self._ready: list[tuple[int, float]] = [(0, 0.0)] * PARTITIONS
        self._reads: dict[tuple[str, int], _Read] = {}
        self._flow_tokens: Counter[str] = Counter()

    def on_turn(self, host: Host) -> None:
        """Check the replies of a host's turn, and look for new leaders."""
        while host.answered_directly:
            self.counts["direct replies"] += 1
            self._on_reply(host, host.answered_directly.pop())
        replies, host.answers = host.answers, []
        for peer, message in replies:
            if isinstance(message, Reply) and peer == _CLIENT:
                self._flow_tokens[host.name] = message.flow_token
                for number in message.numbers:
                    self._on_reply(host, number)
                for number, *_ in message.refusals:
                    self._reads.pop((host.name, number), None)
        for partition, replica in host.core.data.serving.replica_manager.replicas.items():
            if replica.is_ready and replica.epoch > self._ready[partition][0]:
                self._ready[partition] = (replica.epoch, host.time)
                self.counts["leaders"] += 1
                for wait_s in _AGAIN_AFTER_S:
                    self._read_later(wait_s, partition)

    def read_old(self, partition: int) -> None:
        """Read from all leaders of a partition in epochs before the latest."""
        for host in self._hosts:
            if partition in host.core.data.serving.served:
                replica = host.core.data.serving.replica_manager.replicas[partition]
                if replica.epoch < self._ready[partition][0]:
                    self.read(host, partition)

    def read(self, host: Host, partition: int) -> None:
        """Send a read to a host on both ways, in its own epoch. The direct one has the negative number."""
        replica = host.core.data.serving.replica_manager.replicas.get(partition)
        if replica is not None:
            self.counts["reads"] += 1
            number = self.counts["reads"]
            read = _Read(partition, replica.epoch, host.time)
            self._reads[host.name, number] = self._reads[host.name, -number] = read
            commands = _direct_commands(KEYS[partition])[number % 5]
            reads = [(limits.INTEGER_MAX, partition, replica.epoch, command) for command in commands]
            body = pack_tree(reads if len(reads) > 1 else reads[0])
            host.from_clients.waiting.append((_CLIENT, SentDirectly(-number, body)))
            operation = (number, partition, replica.epoch, 0, 0, (GET, KEYS[partition]))
            request = Request(CLUSTER, 0, 0, 0, self._flow_tokens[host.name], 500, (operation,))
            host.from_clients.waiting.append((_CLIENT, request))

    def _on_reply(self, host: Host, number: int) -> None:
        read = self._reads.pop((host.name, number), None)
        if read is None:
            return
        self.counts["replies"] += 1
        self.counts["replies under a lease"] += host.core.data.serving.leadership.is_leased
        epoch, ready_at = self._ready[read.partition]
        if read.epoch < epoch and read.sent_at > ready_at:
            raise Violation(
                CHECK,
                f"{host.name} answers as the leader of partition {read.partition} in epoch {read.epoch} what was asked "
                f"{1000 * (read.sent_at - ready_at):.1f} ms after epoch {epoch} had begun",
            )
