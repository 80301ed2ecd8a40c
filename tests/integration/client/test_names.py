"""Clients that know their nodes by name."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import gimmal
from gimmal.admin.init import init_cluster
from gimmal.client.net import sockets
from gimmal.errors import SEE_DISASTER_RECOVERY, NoRoute, OperationTimeout, Unavailable
from gimmal.testing import LocalCluster
from tests.integration.client.test_forwarded_ports import HiddenCluster
from tests.integration.node.test_node_process import free_addresses, node
from tests.integration.waiting import wait_until
from tests.unit.client.net.name_service import Names

LONG_S = 30.0


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    names = Names()
    monkeypatch.setattr(socket, "getaddrinfo", names.look_up)
    return names


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def flags(host: str, ports: list[str], folder: Path) -> list[str]:
    """Return the flags of a node that listens on a host, and that other processes know as `node.test`."""
    kinds = list(zip(("client", "peer", "pubsub"), ports, strict=True))
    return [
        *(f"--{kind}={host}:{port}" for kind, port in kinds),
        *(f"--advertise-{kind}=node.test:{port}" for kind, port in kinds if kind != "peer"),
        f"--data-dir={folder / 'data'}",
        "--partitions=16",
        "--replicas=1",
    ]


@pytest.mark.slow
def test_a_client_finds_the_node_behind_a_name_again(names: Names, tmp_path: Path, stack: ExitStack) -> None:
    db: gimmal.Client | None = None
    ports = [address.rpartition(":")[2] for address in free_addresses(3)]
    seed = f"node.test:{ports[0]}"
    names.ends["node.test"] = [("::1", 0), ("127.0.0.3", 0), ("127.0.0.1", 0)]  # the node listens on the last one

    async def use() -> None:
        async with gimmal.connect_async(seed, timeout=LONG_S) as db, await db.subscribe("news") as news:
            assert await db.publish("news", 1) == 1
            assert (await news.get()).payload == 1  # type: ignore[union-attr]

    for host in ("127.0.0.1", "127.0.0.2"):  # a container that is started again can have another address
        with node(tmp_path, *flags(host, ports, tmp_path)):
            init_cluster(lambda: [f"{host}:{ports[0]}"], LONG_S)  # noqa: B023 - it is called at once
            db = db or stack.enter_context(gimmal.connect(seed, timeout=LONG_S))
            assert db.set("key", 1)
            assert db.queue("tasks").consume(timeout=0) is None
            asyncio.run(use())
            with db.subscribe("news") as news:
                assert db.publish("news", 1) == 1
                assert news.get(LONG_S) is not None
        names.ends["node.test"] = [("::1", 0), ("127.0.0.2", 0)]


@pytest.mark.slow
def test_a_call_waits_for_the_connection_to_a_node_that_was_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a key, a call replaces a socket that has not connected for some seconds. The new one needs a search too."""
    monkeypatch.setattr(sockets, "numeric", lambda address: None)  # each address counts as a name
    with LocalCluster(nodes=1, partitions=16, auth=True, data_dir=True) as cluster, cluster.connect() as db:
        cluster.kill("n1")
        with pytest.raises((NoRoute, OperationTimeout)):
            db.get("key", timeout=3)
        cluster.start("n1")
        wait_until(lambda: db._network_client._transport._sockets.has_found, "the search has found the node")
        error = ""
        try:
            db.get("key", timeout=3)
        except (Unavailable, OperationTimeout) as late:  # on a busy machine
            error = str(late)
        assert "no node is reachable" not in error


@pytest.mark.slow
def test_the_error_has_the_reason_for_each_seed(tmp_path: Path, names: Names) -> None:
    with node(tmp_path) as one, socket.socket() as refusing:
        one.wait_until_serving()
        refusing.bind(("127.0.0.1", 0))
        refused = f"127.0.0.1:{refusing.getsockname()[1]}"
        seeds = f"{refused},{one.peer},unknown.invalid:1"

        async def use() -> None:
            await gimmal.connect_async(seeds, timeout=1)

        for attempt in (lambda: gimmal.connect(seeds, timeout=1), lambda: asyncio.run(use())):
            with pytest.raises(NoRoute) as caught:
                attempt()
            first, second, third = str(caught.value).partition(" within 1 s: ")[2].split("; ")
            assert first == f"{refused}: Connection refused"
            assert second == f"{one.peer}: this is the peer address of node node1: use its client address, {one.client}"
            assert third.startswith("unknown.invalid:1: cannot resolve 'unknown.invalid': ")


@pytest.mark.slow
def test_the_error_says_that_an_advertised_name_does_not_resolve(names: Names) -> None:
    names.ends["node.test"] = []
    with (
        HiddenCluster(
            lambda _, place: [one.replace("127.0.0.1", "node.test") for one in (place.client, place.pubsub)]
        ) as cluster,
        gimmal.connect(cluster.addresses["n2" if cluster.leader_of("key") == "n1" else "n1"], timeout=LONG_S) as db,
    ):
        with pytest.raises(gimmal.GimmalError, match=r"cannot resolve 'node\.test'.* advertises a name") as caught:
            db.get("key", timeout=3)
        assert "not reachable from here" in str(caught.value)
        assert SEE_DISASTER_RECOVERY not in str(caught.value), "the cluster is healthy"
        with pytest.raises(gimmal.GimmalError, match=r"cannot resolve 'node\.test'"):
            db.set("key", 1, timeout=1)
        names.ends["node.test"] = [("127.0.0.1", 0)]
        assert db.set("key", 1)
