"""One `NodeCore` in simulated time. The test sends the messages of all other nodes."""

import random
from pathlib import Path
from typing import Any

from gimmal.cluster.table import Table
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.store.keys import GET
from gimmal.types import Instant
from gimmal.wire import peer_messages as messages
from gimmal.wire.messages import (
    FetchStatus,
    Reply,
    Request,
    Status,
)
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.memory_io import MemoryIo
from tests.harness.cluster.meta_states import Meta, registration

OTHER_CLUSTER = b"o" * 16


def config_of(name: str, *, is_durable: bool = False, **changes: Any) -> NodeConfig:
    """Return the settings of the node of `registration`. A durable node has a journal, but stores no replicas."""
    fields: dict[str, Any] = {"client": f"{name}:7700", "peer": f"{name}:7701", "pubsub": f"{name}:7702"}
    if is_durable:
        fields |= {"data_dir": Path("data"), "storage": "memory"}
    fields |= {"partitions": 8, **changes}
    return NodeConfig(name=name, **fields)


class Node:
    """One node. The test sends the messages of all others."""

    def __init__(
        self, name: str = "a", process: int = 1, journal: bytes = b"", now: float = 100.0, **changes: Any
    ) -> None:
        self.now = now
        self.journal = journal
        self.sent: list[tuple[str, PeerMessage]] = []
        self.log: list[str] = []
        self.to_clients: list[tuple[bytes, Any]] = []
        uuid = registration(name, process).uuid
        self.core = NodeCore(config_of(name, **changes), journal, random.Random(process), self.instant, uuid=uuid)
        self.turn()

    @property
    def instant(self) -> Instant:
        return Instant(self.now, int(self.now * 1000))

    def turn(self) -> list[tuple[str, PeerMessage]]:
        io = MemoryIo(self.journal)
        self.core.end_turn(io, self.instant)
        self.journal = io.journal
        self.to_clients += io.replies
        self.sent += io.messages
        self.log += [text for _, text in io.log_lines]
        return io.messages

    def wait(self, seconds: float) -> list[tuple[str, PeerMessage]]:
        end = self.now + seconds
        sent = []
        while (at := self.core.next_deadline()) <= end:
            self.now = max(self.now, at)
            sent += self.turn()
        self.now = end
        return sent

    def take(self, message: PeerMessage, **header: Any) -> list[tuple[str, PeerMessage]]:
        """Receive a message from node b, by default of this node's cluster."""
        fields = {"cluster": self.core.control.cluster, "source": 1, "sender": "b"} | header
        for name, value in fields.items():
            setattr(message, name, value)
        self.core.receive_from_node(message, self.instant)
        return self.turn()

    def learn(self, table: Table | None) -> None:
        """Receive a newer table version from b, fetch the table, and receive it."""
        assert table is not None
        self.take(messages.HeartbeatReply(*messages.BLANK, 1, "b:7701", False), table_version=table.version)
        self.wait(0.2)
        self.take(messages.Rows(*messages.BLANK, table.to_wire()), table_version=table.version)

    def status(self) -> dict[str, Any]:
        self.core.receive(b"monitor", FetchStatus(b"", 0, 0, 0), self.instant)
        ((_, status),) = self.core.drain()
        assert isinstance(status, Status)
        return dict(status.status)


def kinds(sent: list[tuple[str, PeerMessage]]) -> list[type[PeerMessage]]:
    return [type(message) for _, message in sent]


def refusals(node: Node, cluster: bytes = b"") -> list[tuple[int, int, str]]:
    """Return the refusals that a client gets for operation 7, a read of a key."""
    request = Request(cluster, 0, 0, 0, 0, 1_000, ((7, 0, 0, 0, 0, (GET, b"key")),))
    node.core.receive(b"client", request, node.instant)
    ((_, reply),) = node.core.drain()
    assert isinstance(reply, Reply)
    assert reply.results == ()
    return list(reply.refusals)


def lone() -> Node:
    """Return a node that has bootstrapped a cluster of one node."""
    node = Node()
    node.wait(2)
    node.sent.clear()
    assert node.status()["state"] == "serving"
    return node


def joined() -> Node:
    """Return node d, registered as incarnation 2 in the cluster of a, b and c."""
    node = Node("d", join=("b:7701",))
    meta = Meta()
    meta.register("d")
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=meta.table.cluster)
    node.learn(meta.table)
    assert node.status()["state"] == "serving"
    return node
