"""The gateway's handlers for CLUSTER, so that clients of Redis Cluster can connect. gimmal has the same hash slots.

Every gateway serves every key and never replies MOVED. An outdated map of slots only costs one hop in the network.
"""

from hashlib import sha256
from itertools import groupby

from gimmal.gateway.context import CommandContext
from gimmal.gateway.resp import Reply
from gimmal.gateway.settings import host_and_port
from gimmal.hashing.slots import SLOTS, key_slot
from gimmal.system.endpoints import unmapped


async def slots(context: CommandContext) -> Reply:
    """Return ranges of slots, each with the gateway beside its leader, or with this one if there is none."""
    partitions = (await context.connection.db.cluster()).partitions
    gateways = {node: host_and_port(address) for node, address in context.connection.settings.gateway_by_node.items()}
    own_host, own_port, *_ = context.connection.writer.get_extra_info("sockname")
    own = unmapped(own_host), own_port
    ranges: list[Reply] = []
    start = 0
    for (host, port), adjacent in groupby(gateways.get(partition.leader or "", own) for partition in partitions):
        end = start + len(list(adjacent)) * SLOTS // len(partitions)
        node_id = sha256(f"{host}:{port}".encode()).hexdigest()[:40]
        ranges.append([start, end - 1, [host.encode(), port, node_id.encode()]])
        start = end
    return ranges


async def keyslot(context: CommandContext, key: bytes) -> Reply:
    """Return the slot of a key."""
    return key_slot(key)


async def info(context: CommandContext) -> Reply:
    """Return whether all partitions have a leader."""
    is_ok = all(partition.leader for partition in (await context.connection.db.cluster()).partitions)
    return b"cluster_state:%b\r\ncluster_slots_assigned:%d\r\n" % (b"ok" if is_ok else b"fail", SLOTS)
