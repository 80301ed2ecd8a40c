"""The key of the cluster is replaced while its nodes run."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import zmq

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.client.net.link_watch import LinkWatch
from gimmal.client.pubsub.subscriber import Subscriber
from gimmal.security.curve import connecting_options
from gimmal.security.key_files import parse_cluster_key
from gimmal.security.key_pairs import ClientKey, ClusterKey
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until

CLIENTS = 20
CALL_S = 30.0

pytestmark = pytest.mark.slow


class Operator:
    """Takes the steps of `docs/how-to/security.md`.

    All nodes read one file, so they change their keys within a second.
    """

    def __init__(self, cluster: LocalCluster, directory: Path, shell: Shell) -> None:
        (self._file,) = directory.glob("gimmal-*/cluster.key")
        self._cluster = cluster
        self._shell = shell
        self._steps = 0

    def rotate(self, step: str) -> ClusterKey:
        assert self._shell("auth", "rotate", step, f"--cluster-key-file={self._file}")[0] == 0
        self._steps += 1
        wait_until(lambda: self._count("cluster key file changed") == {self._steps}, f"all nodes {step} the key")
        return parse_cluster_key(self._file.read_text(), "the file")

    def _count(self, text: str) -> set[int]:
        return {self._cluster.logs(name).count(text) for name in self._cluster.names}


class Counters:
    """Clients that increment one key. `times_s` has the duration of each call."""

    def __init__(self, cluster: LocalCluster, key: Path) -> None:
        self.times_s: list[list[float]] = [[] for _ in range(CLIENTS)]
        self.is_over = threading.Event()
        self._url = f"gimmal://{cluster.seeds}?key_file={key}&timeout={CALL_S}"

    def run(self, number: int) -> None:
        if number % 2:
            with gimmal.connect(self._url) as client:
                self._count(number, lambda: client.incr("count"))
        else:
            with asyncio.Runner() as runner:
                other = runner.run(gimmal.shared_async(self._url))
                self._count(number, lambda: runner.run(other.incr("count")))

    def _count(self, number: int, increment: Callable[[], object]) -> None:
        while not self.is_over.is_set():
            began_s = time.monotonic()
            increment()
            self.times_s[number].append(time.monotonic() - began_s)

    def wait(self) -> None:
        enough = max(map(len, self.times_s)) + 20
        wait_until(lambda: min(map(len, self.times_s)) >= enough, "all clients have counted")


def test_clients_continue_while_the_key_is_replaced(
    directories: Path, capsys: pytest.CaptureFixture[str], report: Callable[[str], None], full: bool
) -> None:
    with LocalCluster(auth=True, partitions=16) as cluster, ThreadPoolExecutor(CLIENTS) as pool:
        operator, pids = Operator(cluster, directories, Shell(capsys)), cluster.pids
        assert cluster._keys is not None
        cluster._keys.cluster = operator.rotate("add")
        key = cluster.new_key_file("web", admin=True)
        counters = Counters(cluster, key)
        with cluster.connect(key_file=key, timeout=CALL_S) as db, db.subscribe("news") as news:
            queue = db.queue("jobs", lease=600)
            queue.produce("held")
            (held,) = queue.consume_many(1)
            counting = [pool.submit(counters.run, number) for number in range(CLIENTS)]
            try:
                counters.wait()
                for step in ("use", "drop"):
                    operator.rotate(step)
                    counters.wait()
            finally:
                counters.is_over.set()
                for done in counting:
                    done.result()
            count = sum(map(len, counters.times_s))
            assert db.get("count") == count
            wait_until(lambda: db.publish("news", "later") == 1, "the subscriber has connected again")
            assert gimmal.ChannelMessage("news", "later") in news
            if full:  # an overloaded machine may take longer to connect than these timeouts
                queue.ack(held)
                assert not any("fenced" in cluster.logs(name) for name in cluster.names)
        assert cluster.pids == pids
    report(f"\n{CLIENTS} clients, {count:,} increments, the longest took {max(map(max, counters.times_s)):.2f} s")


def test_no_publish_fails_while_the_key_is_replaced(directories: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def publish() -> None:
        while not is_over.is_set():
            db.publish("news", "hello")

    with LocalCluster(1, auth=True, partitions=16) as cluster, ThreadPoolExecutor(8) as pool:
        operator, is_over = Operator(cluster, directories, Shell(capsys)), threading.Event()
        with cluster.connect(key_file=operator.rotate("add").as_client(), timeout=CALL_S) as db:
            publishing = [pool.submit(publish) for _ in range(8)]
            try:
                operator.rotate("use")
                db.get("key")  # the node logs the change just before it ends the connection
            finally:
                is_over.set()
            for done in publishing:
                done.result()


def test_a_client_that_has_just_connected_finds_the_new_key_within_the_default_timeout(
    directories: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a fast machine, a socket connects between two checks of the links, so no check sees its handshake end."""
    values = {f"key{number}": number for number in range(100)}
    with LocalCluster(auth=True, partitions=16) as cluster:
        operator = Operator(cluster, directories, Shell(capsys))
        key = operator.rotate("add").as_client()
        with gimmal.connect(cluster.addresses["n1"], key_file=key) as db:
            db.get("key0")
            with monkeypatch.context() as patch:
                patch.setattr(LinkWatch, "check", lambda *_: [])
                db.set_many(values, timeout=CALL_S)
            operator.rotate("use")
            db.set_many(values)


@pytest.mark.source_only
def test_the_search_for_the_key_does_not_extend_the_silence_after_which_a_subscriber_reconnects(
    directories: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A link that counts as being in its handshake may be silent for 10 s longer."""
    counts: list[int] = []
    tick = Subscriber.tick

    def count(subscriber: Subscriber, now: float, connected: Any, in_handshake: Any) -> None:
        counts.append(len(in_handshake))
        tick(subscriber, now, connected, in_handshake)

    with LocalCluster(1, auth=True, partitions=16) as cluster:
        key = Operator(cluster, directories, Shell(capsys)).rotate("add").as_client()
        with cluster.connect(key_file=key, timeout=CALL_S) as db, db.subscribe("news"):
            monkeypatch.setattr(Subscriber, "tick", count)
            wait_until(lambda: counts, "the subscriber has checked its link")
    assert counts[0] == 0


def test_the_old_key_opens_nothing_after_it_was_dropped(directories: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(1, auth=True, partitions=16) as cluster:
        operator = Operator(cluster, directories, Shell(capsys))
        old, new = operator.rotate("add").pairs
        operator.rotate("use")
        stolen = ClientKey("cluster", old, (new.public,))
        with zmq.Context() as context, context.socket(zmq.DEALER) as thief:
            for option, value in {**connecting_options(stolen), zmq.IMMEDIATE: 1}.items():
                thief.setsockopt(option, value)
            thief.connect(f"tcp://{cluster.peers['n1']}")
            wait_until(lambda: bool(thief.poll(0, zmq.POLLOUT)), "the old key has opened the peer address")
            current = operator.rotate("drop").as_client()
            wait_until(lambda: not thief.poll(0, zmq.POLLOUT), "its connection has ended")
        for refused in (stolen, ClientKey("cluster", old, (old.public,)), ""):
            with pytest.raises(gimmal.AuthenticationFailed):
                cluster.connect(key_file=refused)
        assert ask_status(cluster.addresses["n1"], CALL_S, current)["state"] == "serving"
