"""Options in URLs, and the clients that a process shares."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

import gimmal
from gimmal.client.options import options_of
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until


@pytest.fixture
def url(gimmal_cluster: LocalCluster) -> str:
    return f"gimmal://{gimmal_cluster.seeds}/?timeout=31"


def test_arguments_take_precedence_over_the_url() -> None:
    url = "gimmal://a:1,b:2/?timeout=2&network=in%20side"
    assert options_of(iter([url]), None, None, "") == (("a:1", "b:2"), 2.0, "in side", None, "")
    assert options_of(url, 3, "host", "") == (("a:1", "b:2"), 3.0, "host", None, "")


@pytest.mark.parametrize(
    "query", ["timeout=hunter2", "timeout=0", "timeout=nan", "password=hunter2", "hunter2", "key="]
)
def test_an_invalid_option_is_refused_without_its_value(query: str) -> None:
    with pytest.raises(gimmal.InvalidArgument) as caught:
        gimmal.connect(f"gimmal://127.0.0.1:1?{query}")
    assert "hunter2" not in str(caught.value)


def test_threads_share_a_client_until_it_is_closed(url: str) -> None:
    with ThreadPoolExecutor(8) as pool:
        (client,) = set(pool.map(gimmal.shared, [url] * 8))
    client.close()
    with gimmal.shared(url) as other:
        assert other.get("missing") is None


def test_a_failed_attempt_is_repeated() -> None:
    errors = set()
    for _ in range(2):
        with pytest.raises(gimmal.NoRoute) as caught:
            gimmal.shared("gimmal://127.0.0.1:1?timeout=0.05")
        errors.add(caught.value)
    assert len(errors) == 2


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"], ids=["with hooks", "without hooks"])
def test_a_child_process_uses_the_shared_client(url: str, key: str, fork: str) -> None:
    incr = f"gimmal.shared({url!r}).incr({key!r})"
    program = f"import ctypes, gimmal, os\n{incr}\nif {fork}(): os.wait()\nprint({incr})"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["2", "3"]


def test_a_child_process_without_hooks_leaves_the_consumers_of_its_parent(url: str, key: str) -> None:
    program = f"""
import ctypes, gimmal, os, queue, sys
sys.setswitchinterval(60)  # else the child may wait for a thread that has asked for the interpreter lock
jobs, handled = gimmal.shared({url!r}).queue({key!r}), queue.SimpleQueue()
consumer = jobs.start_consumer(None, handled.put)
if ctypes.PyDLL(None).fork():
    _, status = os.wait()
    jobs.produce("handled")
    print(status, handled.get(timeout=30))
else:
    os._exit(0 if consumer.stop(timeout=5) else 1)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["0", "handled"]


def test_a_child_process_can_close_a_client_that_is_connecting(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    db = gimmal.connect(url)
    inherited = db._network_client

    def connect(*_: object) -> object:
        db.close()  # as another thread would, while the attempt runs in the background
        return inherited

    monkeypatch.setattr(inherited, "replacement_after_fork", connect)
    db._pid = 0
    with pytest.raises(gimmal.ClientClosed):
        db.get("key")


@pytest.mark.slow
def test_a_child_process_does_not_need_the_locks_of_other_threads(url: str, key: str) -> None:
    program = f"""
import gimmal, os, signal, threading
from gimmal.client.net import sockets
db = gimmal.shared({url!r})
jobs, events = db.queue({key!r}), db.subscribe({key!r})
network = db._network_client
owners = network, network.deliveries, network.keepalive, db._subscriptions, sockets._shared_context.get()
holder = threading.Thread(target=lambda: [owner._lock.acquire() for owner in owners])
holder.start()
holder.join()
if os.fork() == 0:
    signal.alarm(60)
    events.unsubscribe()
    events = db.subscribe({key!r})
    jobs.produce("job")
    message = jobs.consume(timeout=30)
    jobs.ack(message)
    db.publish({key!r}, message.payload)
    print(events.get(timeout=30).payload, db.close(), flush=True)
else:
    os.wait()
os._exit(0)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["job", "True"]


@pytest.mark.slow
def test_calls_fail_fast_while_the_cluster_is_down_and_recover(directories: Path) -> None:
    with LocalCluster(nodes=1) as cluster:
        connected, new = (f"gimmal://{cluster.seeds}/?timeout={timeout}" for timeout in (2, 2.1))
        gimmal.shared(connected).get("key")
        cluster.kill("n1")
        for url, text in (connected, "no node is reachable"), (new, "keeps trying"):
            with pytest.raises((gimmal.NoRoute, gimmal.OperationTimeout)):
                gimmal.shared(url).get("key")
            with pytest.raises(gimmal.NoRoute, match=text):
                gimmal.shared(url).get("key")
        cluster.start("n1")
        for url in connected, new:
            wait_until(partial(can_write, url), "the client has reconnected")
            gimmal.shared(url).close()


def can_write(url: str) -> bool:
    try:
        return gimmal.shared(url).set("key", 1)
    except (gimmal.Unavailable, gimmal.OperationTimeout):
        return False


def test_each_event_loop_has_a_client_that_ends_with_it(url: str) -> None:
    async def use() -> gimmal.AsyncClient:
        (client,) = set(await asyncio.gather(*(gimmal.shared_async(url) for _ in range(8))))
        assert await client.get("missing") is None
        return client

    first, second = asyncio.run(use()), asyncio.run(use())
    assert first is not second
    assert first.is_closed


def test_a_client_for_threads_loads_only_what_it_uses(url: str) -> None:
    program = f"import gimmal, sys; gimmal.connect({url!r}).get('key'); print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    assert not loaded & {"asyncio", "typer", "rich", "pydantic", "gimmal.node"}
