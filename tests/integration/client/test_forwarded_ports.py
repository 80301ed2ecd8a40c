"""Clients that reach each node through one forwarded port only. The nodes have no keys.

They advertise a name that does not resolve, a port that refuses connections, and the ports of another cluster.
`tests/unit/client/core/test_forwarded_nodes.py` has the variants, in simulated time.
"""

import asyncio
import json
import select
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import SimpleQueue

import pytest

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.monitoring.dashboard import Dashboard
from gimmal.node.queues.liveness import RECONNECT_S
from gimmal.system.ports import NodeAddresses
from gimmal.testing import LocalCluster
from gimmal.wire.limits import CLIENT_SILENCE_S
from tests.integration.client.test_seeds import port_of
from tests.integration.node.test_node_process import node
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

VALUES = {f"key{number}": number for number in range(30)}


class Tunnel(socketserver.ThreadingTCPServer):
    """A port that leads to `target`. Like that of Docker, it also accepts connections while it leads nowhere."""

    daemon_threads = True

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.target = target
        self.address = f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        target = self.target
        with suppress(OSError), socket.create_connection(("127.0.0.1", port_of(target))) as backend:
            other = {request: backend, backend: request}
            for one in other:
                one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self.target == target:
                for source in select.select(list(other), [], [], 0.05)[0]:
                    if self.target != target or not (data := source.recv(65_536)):
                        return
                    other[source].sendall(data)


class HiddenCluster(LocalCluster):
    """Three nodes that advertise the client and pub/sub addresses which a function of their name and place returns.

    Each partition has one replica, so that no other node can stand in for its leader.
    """

    def __init__(self, advertised: Callable[[str, NodeAddresses], Sequence[str]]) -> None:
        self._advertised = advertised
        super().__init__(partitions=4, replicas=1)

    def _start_all(self) -> None:
        self._places.update(zip(self.names, self._new_places(3), strict=True))
        for name, place in self._places.items():
            client, pubsub = self._advertised(name, place)
            advertised = f"--advertise-client={client}", f"--advertise-pubsub={pubsub}"
            self._launch(name, ["--expect=3", *self._join_flags(self.names), *advertised])
        self.wait_healthy()


@pytest.fixture(scope="module")
def other() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, partitions=4) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster(other: LocalCluster) -> Iterator[LocalCluster]:
    advertised = {
        "n1": (other.seeds, other._places["n1"].pubsub),
        "n2": ("n2.invalid:7700", "n2.invalid:7702"),
        "n3": ("127.0.0.1:1", "127.0.0.1:2"),
    }
    with HiddenCluster(lambda name, _: advertised[name]) as hidden:
        yield hidden


@pytest.fixture
def tunnels(cluster: LocalCluster) -> Iterator[list[Tunnel]]:
    with ExitStack() as stack:
        opened = [stack.enter_context(Tunnel(address)) for address in cluster.addresses.values()]
        for tunnel in opened:
            stack.callback(tunnel.shutdown)
        yield opened


def seeds_of(tunnels: list[Tunnel]) -> str:
    return ",".join(tunnel.address for tunnel in tunnels)


def name_on_each_node(cluster: LocalCluster) -> list[str]:
    return list({cluster.leader_of(key): key for key in VALUES}.values())


def test_another_cluster_gets_no_write(tunnels: list[Tunnel], other: LocalCluster) -> None:
    with gimmal.connect(seeds_of(tunnels), timeout=PATIENCE_S) as db:
        db.set_many(VALUES)
        assert db.get_many(list(VALUES)) == VALUES
    assert ask_status(other.seeds, PATIENCE_S)["entries"] == 0


def test_a_subscriber_hears_only_its_own_cluster(
    cluster: LocalCluster, tunnels: list[Tunnel], other: LocalCluster
) -> None:
    async def use() -> None:
        async with gimmal.connect_async(seeds_of(tunnels), timeout=PATIENCE_S) as db, other.connect_async() as stranger:
            for channel in channels:
                async with await db.subscribe(channel) as subscription:
                    await stranger.publish(channel, "theirs")
                    assert await db.publish(channel, "ours") == 1
                    message = await asyncio.wait_for(anext(subscription), PATIENCE_S)
                    assert not isinstance(message, gimmal.Gap)
                    assert message.payload == "ours"
            await db.set_many(VALUES)

    channels = name_on_each_node(cluster)
    asyncio.run(use())


def test_a_subscriber_needs_only_the_client_port(other: LocalCluster, tmp_path: Path) -> None:
    heard: SimpleQueue[str] = SimpleQueue()
    with node(tmp_path, "--partitions=4", f"--advertise-pubsub={other._places['n1'].pubsub}") as one:
        one.wait_until_serving()
        with (
            gimmal.connect(one.client, timeout=PATIENCE_S) as db,
            other.connect() as stranger,
            db.subscribe("news", lambda *message: heard.put(str(message))),
        ):
            assert (stranger.publish("news", "theirs"), db.publish("news", "ours")) == (0, 1)
            assert "ours" in heard.get(timeout=PATIENCE_S)


def test_a_seed_that_is_down_at_first(tunnels: list[Tunnel]) -> None:
    target, tunnels[1].target = tunnels[1].target, "127.0.0.1:1"
    with gimmal.connect(seeds_of(tunnels), timeout=PATIENCE_S) as db:
        wait_until(
            lambda: [one.state for one in db.cluster().nodes] == ["alive", "unreachable", "alive"], "two are found"
        )
        tunnels[1].target = target
        db.set_many(VALUES)


def test_idle_clients_follow_tunnels_that_exchange_their_nodes(
    tunnels: list[Tunnel], pytestconfig: pytest.Config
) -> None:
    heard = threading.Event()
    with ExitStack() as stack:
        consumer, subscriber, db = (
            stack.enter_context(gimmal.connect(seeds_of(tunnels), timeout=PATIENCE_S)) for _ in range(3)
        )
        db.set_many(VALUES)
        stack.enter_context(subscriber.subscribe("news", lambda *_: heard.set()))
        queue = consumer.queue("{jobs}")
        queue.produce("work")
        message = queue.consume(timeout=PATIENCE_S)
        assert message is not None
        lost_at = time.monotonic() + (CLIENT_SILENCE_S if pytestconfig.getoption("--full") else RECONNECT_S) + 1
        first, second, third = tunnels
        first.target, second.target, third.target = second.target, third.target, first.target
        assert db.get_many(list(VALUES)) == VALUES
        wait_until(lambda: db.publish("news", "hello") > 0 and heard.is_set(), "the subscriber has followed")
        assert db.queue("{jobs}").consume(timeout=max(0, lost_at - time.monotonic())) is None
        queue.ack(message)


def test_commands_and_the_dashboard(tunnels: list[Tunnel], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shell, file, seeds = Shell(capsys), str(tmp_path / "backup"), seeds_of(tunnels)
    for words in (
        ["set", "key", "1"],
        ["verify"],
        ["backup", file],
        ["restore", "--replace", file],
        ["status", "--json"],
    ):
        status, output, error = shell(*words, "--seeds", seeds)
        assert status == 0, output + error
    assert [node["state"] for node in json.loads(output)["nodes"]] == ["serving"] * 3
    with gimmal.connect(seeds, timeout=PATIENCE_S) as db:
        dashboard = Dashboard(db, 0)
        dashboard._listener.close()
        wait_until(
            lambda: [node["state"] for node in asyncio.run(dashboard._nodes())["nodes"]] == ["serving"] * 3,
            "the page shows all nodes",
        )


def test_verify_does_not_skip_nodes_without_a_seed(tunnels: list[Tunnel], capsys: pytest.CaptureFixture[str]) -> None:
    status, _, error = Shell(capsys)("verify", "--seeds", tunnels[1].address)
    assert status != 0
    assert "no address leads to n1, n3 from here" in error
    _, output, _ = Shell(capsys)("status", "--json", "--seeds", tunnels[1].address)
    assert "no address leads to n1, n3 from here" in output
