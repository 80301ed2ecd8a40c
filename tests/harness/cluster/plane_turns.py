"""Runs a data plane without the rest of its node. `data_planes` and `fake_network` put a network around it.

A test gives events to the plane, and then calls `end_turn`. That has the order of `NodeCore.end_turn`, without a
control plane and a disk. Requests to the meta group and messages for subscribers stay in the plane until a test takes
them.
"""

from math import inf
from random import Random
from typing import NamedTuple

from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.replication.replica_manager import LOG_BYTES
from gimmal.types import Incarnation, Instant
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import FROM_NODES, PeerMessage
from tests.harness.cluster.sleepers import overslept


class Outgoing(NamedTuple):
    """What leaves a node in one turn: messages with the identity of their client, and frames with their node."""

    for_clients: list[tuple[bytes, Message]]
    for_nodes: list[tuple[Incarnation, bytes]]


def new_plane(
    name: str, memory: MemoryLimits | None, rng: Random, now: Instant, log_bytes: int = LOG_BYTES
) -> DataPlane:
    """Return a data plane whose lease never ends. Tests of leases set another one."""
    plane = DataPlane(name, memory or MemoryLimits(), rng, now, log_bytes)
    plane.on_lease(inf)
    return plane


def end_turn(plane: DataPlane, now: Instant) -> Outgoing:
    """Run what is due, and return what the node sends. Fail if a component sleeps although it has work."""
    plane.tick(now)
    outgoing = Outgoing(plane.drain(), [])
    for member, message in plane.drain_for_nodes(now):
        assert plane.table is not None
        message.cluster, message.source, message.sender = plane.table.cluster, plane.incarnation, plane.name
        outgoing.for_nodes.append((member, encode(message)))
    sleepers = overslept(plane)
    assert not sleepers, sleepers
    return outgoing


def peer_message(frame: bytes) -> PeerMessage:
    """Decode and check a frame, as the node that receives it does."""
    message = decode(frame, FROM_NODES)
    assert isinstance(message, PeerMessage)
    return message
