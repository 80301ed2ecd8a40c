"""Programs without an accepted key at the three ports: they read, change, join and stop nothing, and are logged."""

import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
import zmq

import gimmal
from gimmal.admin.requests import ask_log_ends, ask_status
from gimmal.client.options import NO_KEY
from gimmal.security.curve import connecting_options
from gimmal.security.key_pairs import ClientKey, KeyPair, encode, shown
from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster
from gimmal.testing.local_cluster import ClusterKeys
from gimmal.wire import codec
from gimmal.wire.messages import Request
from tests.harness.cluster.data_planes import PARTITIONS, home, set_
from tests.integration.node.test_node_process import node
from tests.integration.security.test_connections import GREETING
from tests.integration.security.test_hostile import LONG_MS, LONG_S
from tests.integration.waiting import wait_until
from tests.unit.node.net.test_authenticator import Options

DOMAINS = {"client": "clients", "peer": "nodes", "pubsub": "subscribers"}
WRITE = codec.encode(Request(b"", 0, 0, 0, 0, LONG_MS, ((1, home(set_(b"key")), 0, 0, 0, set_(b"key")),)))
SUBSCRIBE_TO_ALL = b"\1"

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """One node with keys. After the test it still runs, has the same data, and is the only member."""
    with (
        LocalCluster(nodes=1, partitions=PARTITIONS, auth=True, log_level="debug") as one,
        one.connect(timeout=LONG_S) as db,
    ):
        db.set("key", "value")
        before = one.pids, ask_log_ends(one.seeds, LONG_S, one._key).ends
        yield one
        assert (one.pids, ask_log_ends(one.seeds, LONG_S, one._key).ends) == before
        assert [member.name for member in db.cluster().nodes] == ["n1"]
        assert db.get("key") == "value"


def address_of(cluster: LocalCluster, port: str) -> str:
    return str(getattr(cluster._places["n1"], port))


def unknown_key(cluster: LocalCluster) -> ClientKey:
    """Return the key of a program that knows the public key of the cluster."""
    assert isinstance(cluster._key, ClientKey)
    return ClientKey("stranger", KeyPair.create(), cluster._key.cluster)


def is_logged(cluster: LocalCluster, pattern: str, port: str) -> bool:
    return bool(re.search(f"connection {pattern}, domain {DOMAINS[port]}", cluster.logs("n1")))


def wait_for_line(cluster: LocalCluster, pattern: str, port: str) -> None:
    wait_until(lambda: is_logged(cluster, pattern, port), f"the log has {pattern!r}")


def is_refused(cluster: LocalCluster, port: str, options: Options) -> bool:
    """Send a write or a subscription; return whether the connection ends without a handshake and without a message."""
    with zmq.Context() as context, context.socket(zmq.XSUB if port == "pubsub" else zmq.DEALER) as raw:
        for option, value in {zmq.LINGER: 0, **options}.items():
            raw.setsockopt(option, value)
        with raw.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED) as monitor:
            raw.connect(f"tcp://{address_of(cluster, port)}")
            with suppress(zmq.Again):  # it was refused already
                raw.send(SUBSCRIBE_TO_ALL if port == "pubsub" else WRITE, zmq.NOBLOCK)
            event = int.from_bytes(monitor.recv_multipart()[0][:2], "little")
            raw.disable_monitor()
        return event == zmq.EVENT_DISCONNECTED and not raw.poll(0)


@pytest.mark.parametrize("port", DOMAINS)
def test_zeromq_sockets_are_refused(cluster: LocalCluster, port: str) -> None:
    key = unknown_key(cluster)
    assert is_refused(cluster, port, {})
    wait_for_line(cluster, "(refused: .*, no credentials|closed before authentication: .*)", port)
    assert is_refused(cluster, port, {zmq.PLAIN_USERNAME: b"cluster", zmq.PLAIN_PASSWORD: b"cluster"})
    assert is_refused(cluster, port, connecting_options(replace(key, cluster=(key.pair.public,))))
    wait_for_line(cluster, "refused: .*, it expects another cluster key file", port)
    assert is_refused(cluster, port, connecting_options(key))
    wait_for_line(cluster, f"refused: 127.0.0.1, public key {shown(encode(key.pair.public))}", port)
    assert is_refused(cluster, port, connecting_options(replace(key, pair=KeyPair(key.cluster[0], key.pair.secret))))


def test_the_same_sockets_are_admitted_by_a_node_without_keys() -> None:
    with LocalCluster(nodes=1, partitions=PARTITIONS) as cluster:
        assert not any(is_refused(cluster, port, {}) for port in DOMAINS)


@pytest.mark.parametrize("port", DOMAINS)
def test_the_log_has_the_address_of_a_connection_without_a_key(cluster: LocalCluster, port: str) -> None:
    host, _, number = address_of(cluster, port).rpartition(":")
    with socket.create_connection((host, int(number)), LONG_S, ("127.0.0.9", 0)) as connection:
        assert connection.recv(1)
        ask_status(cluster.seeds, LONG_S, cluster._key)  # the node has a turn, in which it reads the address
        connection.sendall(GREETING)
        wait_for_line(cluster, "refused: 127.0.0.9, no credentials", port)


@pytest.mark.parametrize("port", DOMAINS)
def test_clients_are_refused(cluster: LocalCluster, port: str) -> None:
    def is_refusal_logged(key: ClientKey | str, reason: str) -> bool:
        with pytest.raises(gimmal.AuthenticationFailed):
            gimmal.connect(address_of(cluster, port), key_file=key)
        return is_logged(cluster, f"refused: 127.0.0.1, {reason}", port)

    key = unknown_key(cluster)
    wait_until(lambda: is_refusal_logged(NO_KEY, "no credentials"), "the log has the address")
    assert is_refusal_logged(key, f"public key {shown(encode(key.pair.public))}")


@pytest.mark.parametrize("has_key", [False, True], ids=["no credentials", "another key"])
def test_nodes_are_refused(cluster: LocalCluster, tmp_path: Path, *, has_key: bool) -> None:
    addresses = cluster._places["n1"]
    flags = ClusterKeys(tmp_path).flags if has_key else []
    with node(tmp_path, "--name=stranger", f"--join={','.join(addresses.by_setting().values())}", *flags) as stranger:
        for port in DOMAINS:
            wait_for_line(cluster, "refused: .* another cluster key file" if has_key else "(refused|closed).*", port)
        wait_until(lambda: f"{addresses.peer} refuses connections" in stranger.log(), "the stranger logs the reason")


@pytest.mark.parametrize(
    ("port", "host"), [("client", "0.0.0.0"), ("client", "[::]"), ("peer", "10.0.0.5"), ("pubsub", "node1.example")]
)
def test_a_node_without_a_key_does_not_start_beyond_loopback(
    tmp_path: Path, port: str, host: str, report: Callable[[str], None]
) -> None:
    began_at = time.monotonic()
    with node(tmp_path, f"--{port}={host}:7709", f"--advertise-{port}=127.0.0.1:7709") as exposed:
        assert exposed.end() == 2
        report(f" exit after {time.monotonic() - began_at:.2f} s (target: 1 s)")
        assert f"serves every application that reaches {host}:7709. Give it a key" in exposed.log()


def test_an_insecure_node_warns_once_and_serves(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with node(tmp_path, f"--pubsub=0.0.0.0:{port}", f"--advertise-pubsub=127.0.0.1:{port}", "--insecure") as exposed:
        exposed.wait_until_serving()
        with gimmal.connect(exposed.client, timeout=LONG_S) as db, db.subscribe("news"):
            assert db.publish("news", "x") == 1
        assert exposed.log().count("serves every application") == 1
