"""Who gets in at the three sockets of a node with keys."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from gimmal.errors import ConfigError
from gimmal.node.config import NodeConfig
from gimmal.node.net.authenticator import AccessControl, open_access
from gimmal.node.net.listeners import Listeners, open_listeners
from gimmal.node.net.peers import PeerLinks
from gimmal.security.curve import connecting_options
from gimmal.security.key_files import cluster_key_text, write_new
from gimmal.security.key_pairs import ClientKey, ClusterKey, KeyPair, encode
from gimmal.system.ports import free_places
from gimmal.wire import codec, limits
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import Append

Context = zmq.Context[zmq.Socket[bytes]]
Options = dict[zmq.SocketOption, int | bytes]

CLUSTER = ClusterKey((KeyPair.create(),))
WEB, LISTENER = KeyPair.create(), KeyPair.create()
ACCESS = f"""
[clients.web]
keys = ["{encode(WEB.public)}"]
[clients.listener]
keys = ["{encode(LISTENER.public)}"]
subscribe = true
"""
SUCCEEDED = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
ENDED = SUCCEEDED | int(zmq.EVENT_DISCONNECTED)


def key_of(pair: KeyPair, cluster: ClusterKey = CLUSTER) -> Options:
    return connecting_options(ClientKey("x", pair, cluster.publics))


@pytest.fixture
def context() -> Iterator[Context]:
    context: Context = zmq.Context()
    yield context
    context.destroy(linger=0)


@pytest.fixture
def access(tmp_path: Path) -> AccessControl:
    file = tmp_path / "access.toml"
    file.write_text(ACCESS)
    return AccessControl(CLUSTER, file)


@pytest.fixture
def config() -> NodeConfig:
    (place,) = free_places(1)
    return NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub)


@pytest.fixture
def listeners(context: Context, config: NodeConfig, access: AccessControl) -> Listeners:
    return open_listeners(context, config, access)


def gets_in(listeners: Listeners, address: str, kind: int, options: Options) -> bool:
    """Return whether a connection is established, while the node answers the requests for authentication."""
    with zmq.Context() as other, other.socket(kind) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        for option, value in options.items():
            socket.setsockopt(option, value)
        with socket.get_monitor_socket(ENDED) as monitor:
            socket.connect(f"tcp://{address}")
            while not monitor.poll(1):
                assert listeners.authenticator is not None
                listeners.authenticator.receive()
            event = monitor.recv_multipart()[0]
            socket.disable_monitor()
        return int.from_bytes(event[:2], "little") == SUCCEEDED


def admitted(listeners: Listeners, config: NodeConfig, options: Options) -> list[str]:
    """Return the sockets that accept a connection with these options."""
    ends = {"client": zmq.DEALER, "peer": zmq.DEALER, "pubsub": zmq.SUB}
    return [name for name, kind in ends.items() if gets_in(listeners, getattr(config, name), kind, options)]


@pytest.mark.slow
def test_each_key_opens_only_its_sockets(listeners: Listeners, config: NodeConfig) -> None:
    assert admitted(listeners, config, key_of(CLUSTER.pairs[0])) == ["client", "peer", "pubsub"]
    assert admitted(listeners, config, key_of(WEB)) == ["client"]
    assert admitted(listeners, config, key_of(LISTENER)) == ["client", "pubsub"]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [30, 200])
def test_unknown_keys_and_other_mechanisms_get_in_nowhere(listeners: Listeners, config: NodeConfig, count: int) -> None:
    for _ in range(count):
        assert not admitted(listeners, config, key_of(KeyPair.create()))
    assert not admitted(listeners, config, {})
    assert not admitted(listeners, config, {zmq.PLAIN_USERNAME: b"web", zmq.PLAIN_PASSWORD: WEB.secret})
    assert not admitted(listeners, config, key_of(WEB, ClusterKey((KeyPair.create(),))))


def test_entries_are_encrypted_in_a_thread_of_their_own(
    context: Context, listeners: Listeners, config: NodeConfig, access: AccessControl
) -> None:
    async def threads_of_links() -> list[object]:
        links = PeerLinks(context, lambda _: None, lambda _: None, access.key_for_nodes)
        try:
            for frame in (b"heartbeat", codec.encode(Append(*BLANK, 1, (), ()))):
                links.send(config.peer, frame)
            both = links._peer_by_address[config.peer].with_bulk
            return [one.link.socket.getsockopt(zmq.AFFINITY) for one in both if one.link is not None]
        finally:
            links.close()

    first, bulk = asyncio.run(threads_of_links())
    listening = [one._socket.getsockopt(zmq.AFFINITY) for one in (listeners.nodes, listeners.clients)]
    assert bulk not in (0, first, *listening)  # 0 stands for any thread


@pytest.mark.slow
def test_nobody_gets_in_without_the_gate(listeners: Listeners, config: NodeConfig) -> None:
    """libzmq would admit every key if a socket did not enforce its domain."""
    assert listeners.authenticator is not None
    listeners.authenticator.close()
    listeners.authenticator.receive = lambda: False  # type: ignore[method-assign]
    for pair in (WEB, KeyPair.create()):
        assert not admitted(listeners, config, {**key_of(pair), zmq.HANDSHAKE_IVL: 3_000})  # the node would wait longer


@pytest.mark.slow
def test_the_longest_message_fits_into_an_encrypted_frame(
    context: Context, listeners: Listeners, config: NodeConfig
) -> None:
    with context.socket(zmq.DEALER) as client:
        client.setsockopt(zmq.LINGER, 0)
        for option, value in key_of(WEB).items():
            client.setsockopt(option, value)
        client.connect(f"tcp://{config.client}")
        client.send(bytes(limits.MESSAGE_BYTES_MAX))
        received: list[tuple[bytes, bytes | None]] = []
        while not received:
            assert listeners.authenticator is not None
            listeners.authenticator.receive()
            received, _ = listeners.clients.receive()
        ((peer, frame),) = received
        assert frame is not None
        assert len(frame) == limits.MESSAGE_BYTES_MAX
        assert listeners.clients.key_by_peer[peer] == encode(WEB.public)  # type: ignore[attr-defined]


def test_the_key_of_a_node_comes_from_its_file_or_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "cluster.key"
    write_new(file, cluster_key_text(CLUSTER))
    assert open_access(NodeConfig(), {}) is None
    for opened in (
        open_access(NodeConfig(cluster_key_file=file), {}),
        open_access(NodeConfig(), {"GIMMAL_CLUSTER_KEY": file.read_text()}),
    ):
        assert opened is not None
        assert opened.key == CLUSTER
    with pytest.raises(ConfigError, match="'access_file' needs the cluster's key file"):
        open_access(NodeConfig(access_file=file), {})
    with pytest.raises(ConfigError, match="unknown field 'secrets'"):
        open_access(NodeConfig(cluster_key_file=file, access_file=file), {})


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "10.0.0.5", "node1.example"])
@pytest.mark.parametrize("setting", ["client", "peer", "pubsub"])
def test_a_node_that_others_can_reach_needs_a_key(setting: str, host: str, caplog: pytest.LogCaptureFixture) -> None:
    address = f"{host}:7709"
    given: dict[str, Any] = {setting: address, f"advertise_{setting}": "10.0.0.5:7709"}
    with pytest.raises(ConfigError, match="without a key file serves every application") as caught:
        open_access(NodeConfig(**given), {})
    assert all(text in str(caught.value) for text in (address, "--cluster-key-file", "--insecure"))
    assert not caplog.records
    assert open_access(NodeConfig(**given, insecure=True), {}) is None
    assert len(caplog.records) == 1
    assert open_access(NodeConfig(**given), {"GIMMAL_CLUSTER_KEY": cluster_key_text(CLUSTER)}) is not None


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.8.8", "[::1]", "localhost"])
def test_a_node_on_loopback_needs_no_key(host: str) -> None:
    assert open_access(NodeConfig(client=f"{host}:7709"), {}) is None


def test_sockets_with_another_secret_check_keys_as_before(listeners: Listeners, config: NodeConfig) -> None:
    other = ClusterKey((KeyPair.create(),))
    for socket in (listeners.clients, listeners.nodes, listeners.subscribers):
        socket.use_secret(other.pairs[0].secret)
    while admitted(listeners, config, key_of(CLUSTER.pairs[0])):
        pass  # libzmq closes the earlier listeners in the background
    assert admitted(listeners, config, key_of(CLUSTER.pairs[0], other)) == ["client", "peer", "pubsub"]
    assert admitted(listeners, config, key_of(KeyPair.create(), other)) == []
    assert admitted(listeners, config, {}) == []


def test_a_key_file_that_skips_a_step_changes_nothing(tmp_path: Path) -> None:
    file, old, new = tmp_path / "cluster.key", CLUSTER.pairs[0], KeyPair.create()
    access = AccessControl(CLUSTER, None, file)
    for pairs, is_next in (
        ((new, old), False),
        ((old, new), True),
        ((new,), False),
        ((new, old), True),
        ((new,), True),
    ):
        file.write_text(cluster_key_text(ClusterKey(pairs)))
        assert access.reload() == is_next
        assert ("skips a step" in str(access.status()["access_problem"])) != is_next
    assert access.client_of(encode(old.public)) is None


def test_an_access_file_with_deeply_nested_lists_changes_nothing(access: AccessControl, tmp_path: Path) -> None:
    (tmp_path / "access.toml").write_text("clients = " + "[" * 2_000)
    assert not access.reload()
    assert access.client_of(encode(WEB.public)) is not None
    assert "nested too deeply" in str(access.status()["access_problem"])
