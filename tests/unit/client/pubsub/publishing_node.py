"""The channels of one node with a real socket. The thread of the test runs the node."""

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import zmq

from gimmal.client.core.address_book import AddressBook
from gimmal.node.net.sockets import SubscriberSocket
from gimmal.wire.codec import encode
from tests.harness.cluster.channel_wire import Node, table_of
from tests.harness.cluster.tables import DEFAULT_NETWORK, StaticNode, static_table

TIMEOUT_S = 30.0
UNUSED_ADDRESS = "127.0.0.1:1"


class StaticNetworkClient:
    """The network client of a subscriber, with a table of nodes at some addresses."""

    def __init__(self, *addresses: str) -> None:
        nodes = [
            StaticNode(f"n{number}", UNUSED_ADDRESS, UNUSED_ADDRESS, address)
            for number, address in enumerate(addresses)
        ]
        table = static_table(b"c" * 16, nodes, partitions=4)
        check = SimpleNamespace(conflict="", unchecked=())
        self.core = SimpleNamespace(
            table=table,
            network=DEFAULT_NETWORK,
            cluster_check=check,
            address_book=AddressBook((), DEFAULT_NETWORK),
            connected=list,
            unreachable_nodes=list,
            describe_lost_cluster=str,
        )
        self.receiver: Any = None
        self.key = None

    def request_table_refresh(self) -> None:
        pass


class PublishingNode:
    """A node that leads all partitions. `wait_until` and `until` run it."""

    def __init__(self) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = SubscriberSocket(self._context, "127.0.0.1:*", 1_000)
        endpoint = self._socket._socket.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(endpoint, bytes)
        self.address = endpoint.decode().rstrip("\0").removeprefix("tcp://")
        self._node = Node(table_of("n0"), "n0", incarnation=1)
        self.broadcaster, self.publish = self._node.broadcaster, self._node.publish
        for partition in range(4):
            self.broadcaster.lead(partition, epoch=1)

    def close(self) -> None:
        self._socket.close()
        self._context.term()

    def turn(self) -> None:
        routes = self._node.routes
        for frame, descriptor in self._socket.receive()[0]:
            routes.on_direct(frame, descriptor)
        self._node.report_receivers()
        routes.publish(self._node.turn(time.monotonic()))
        for topic, message, links in [*routes.take_replies(), *routes.take_deliveries()]:
            for link in links:
                self._socket.send(link.name + topic, encode(message))

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        """Run the node until a condition holds."""
        asyncio.run(self.until(condition, what))

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        """Run the node until a condition holds, together with other tasks of the event loop."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline_s, f"timed out after {TIMEOUT_S:g} s: {what}"
            self.turn()
            await asyncio.sleep(0.001)
