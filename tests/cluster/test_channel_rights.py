"""Subscriptions of clients with keys: their rights, their limits, and changes of the rights."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import zmq

from gimmal.client.key_source import find_key
from gimmal.errors import Overloaded
from gimmal.security.curve import connecting_options
from gimmal.testing import LocalCluster
from tests.cluster.waiting import PATIENCE_S

PATIENCE_MS = int(1_000 * PATIENCE_S)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, keys=True, partitions=16) as cluster:
        yield cluster


def grant(cluster: LocalCluster, name: str, channels: str) -> None:
    """Change the right `subscribe` of a client, and wait until all nodes use it."""
    keys = cluster._keys
    assert keys is not None
    before, table, rest = keys.access_file.read_text().partition(f"[clients.{name}]")
    others, field, rest = rest.partition("subscribe = ")
    keys.replace_access(before + table + others + field + channels + rest[rest.index("\n") :])
    cluster._checks.wait(lambda: cluster._checks.check_access(keys.digest()), PATIENCE_S)


@contextmanager
def raw_socket(kind: int, file: Path) -> Iterator[zmq.Socket[bytes]]:
    key = find_key(file)
    assert key is not None
    with zmq.Context() as context, context.socket(kind) as socket:
        for option, value in {zmq.LINGER: 0, zmq.RCVTIMEO: PATIENCE_MS, **connecting_options(key)}.items():
            socket.setsockopt(option, value)
        yield socket


def test_a_connection_that_was_silent_at_the_withdrawal_ends_when_it_subscribes(cluster: LocalCluster) -> None:
    with cluster.connect() as admin:
        address = admin.cluster().nodes[0].addresses["default"].pubsub
    events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
    key = cluster.new_key("silent", subscribe=True)
    with raw_socket(zmq.SUB, key) as socket, socket.get_monitor_socket(events) as monitor:
        socket.connect(f"tcp://{address}")
        assert monitor.poll(PATIENCE_MS)
        monitor.recv_multipart()
        grant(cluster, "silent", "false")
        socket.subscribe(b"")
        has_ended = monitor.poll(PATIENCE_MS)
        socket.disable_monitor()
    assert has_ended


@pytest.mark.parametrize(("name", "right"), [("all", True)])
def test_a_connection_cannot_use_up_the_patterns(cluster: LocalCluster, name: str, right: object) -> None:
    key = cluster.new_key(name, subscribe=right)
    with cluster.connect(key=key, timeout=PATIENCE_S) as client, cluster.connect(key=key, timeout=PATIENCE_S) as other:
        held = [client.subscribe(f"many.{number}*", pattern=True) for number in range(100)]
        with pytest.raises(Overloaded, match="100 patterns"):
            client.subscribe("many.more*", pattern=True)
        other.subscribe("many.more*", pattern=True)
        held.pop().unsubscribe()
        client.subscribe("many.more*", pattern=True)
