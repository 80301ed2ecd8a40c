"""Measures how much the background work of a cluster delays a client that has nothing to do with it.

Each event gets three new nodes with the settings of `make up`: disks, credentials and 1 GB of memory. A *bystander* in
another process starts 100 writes a second, whether or not its earlier ones have ended. Their latency during the event
is shown as a multiple of their median before it.
"""

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import gimmal
from benchmarks.harness.record import processors
from benchmarks.harness.report import table
from benchmarks.processes import python_call, spawn, wait_until
from gimmal.admin.progress import Progress
from gimmal.admin.requests import ask_status
from gimmal.backup.writing import back_up
from gimmal.cluster.raft import read_journal
from gimmal.node.storage.files import LogFiles
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.replication import replica
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import append_frame
from gimmal.testing import LocalCluster

CALLS_PER_S = 100
TIMEOUT_S = 600.0
_POLL_S = 0.2
_BATCH = 1_000
_VALUE = bytes(100)
_KEY_BYTES = 160  # that a node counts for a key with this value
_OWN_KEYS = 100  # of the bystander
_EMPTY_BYTES = 1_000_000  # a node counts less when the items of an event are gone

_CHECK_ON_DEMAND = """
import asyncio, os, pathlib
from gimmal.node.storage import scrubber

async def check_once(segments, check=scrubber.find_damage, home=pathlib.Path(__file__).parent):
    while not (home / "begin").exists():
        await asyncio.sleep(0.1)
    scrubber.SCRUB_EVERY_S = 86_400
    result = await check(segments)
    (home / f"checked-{os.getpid()}").touch()
    return result

scrubber.SCRUB_EVERY_S, scrubber.find_damage = 1, check_once
"""


class Call(NamedTuple):
    """A write of the bystander. It began at a Unix time."""

    began_s: float
    took_s: float
    has_failed: bool


class Row(NamedTuple):
    """The calls that began during an event."""

    title: str
    duration_s: float
    usual_s: float
    calls: list[Call]

    def cells(self) -> list[str]:
        times_s = sorted(call.took_s for call in self.calls)
        p50, p99 = (times_s[int(part * len(times_s))] / self.usual_s for part in (0.5, 0.99))
        failed = sum(call.has_failed for call in self.calls)
        figures = f"{self.duration_s:.1f}", f"{1_000 * self.usual_s:.1f}", f"{p50:.1f}", f"{p99:.0f}"
        return [self.title, *figures, f"{1_000 * times_s[-1]:,.0f}", str(failed)]


HEAD = ("event", "seconds", "usual write, ms", "p50 / usual", "p99 / usual", "longest, ms", "failed calls")


def write_as_bystander(seeds: str, key_file: str, path: str) -> None:
    """Write until the process is stopped, and add a line for each call to a file."""

    async def write(db: gimmal.AsyncClient, number: int) -> None:
        began_s, has_failed = time.time(), False
        try:
            await db.set(f"bystander:{number % _OWN_KEYS}", _VALUE)
        except gimmal.GimmalError:
            has_failed = True
        print(began_s, time.time() - began_s, int(has_failed), file=file, flush=True)

    async def run() -> None:
        async with await gimmal.connect_async(seeds, key_file=key_file) as db, asyncio.TaskGroup() as calls:
            await db.set_many({f"bystander:{number}": _VALUE for number in range(_OWN_KEYS)}, timeout=60)
            first_s = time.monotonic()
            for number in count():
                await asyncio.sleep(first_s + number / CALLS_PER_S - time.monotonic())
                calls.create_task(write(db, number))

    with open(path, "w", encoding="utf-8") as file:
        asyncio.run(run())


class Scene:
    """A cluster and its bystander, for an event with `count` items. `rows` has what was measured."""

    def __init__(self, stack: ExitStack, count: int) -> None:
        self.count = count
        self.rows: list[Row] = []
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._stack = stack
        self._usual_s = 0.0

    def start(self, **settings: Any) -> None:
        """Start the cluster and the bystander, and measure a usual call."""
        settings = {"data_dir": self.home, "max_memory": "1gb", **settings}
        self.cluster = self._stack.enter_context(LocalCluster(auth=True, network_faults=False, **settings))
        self.db = self._stack.enter_context(self.cluster.connect(timeout=60))
        self._key_file = self.cluster.new_key_file("bystander", admin=True)
        (self.home / "calls").write_text("")
        arguments = self.cluster.seeds, str(self._key_file), str(self.home / "calls")
        spawn(self._stack, python_call("benchmarks.pauses", "write_as_bystander", *arguments))
        wait_until(self._calls, "the bystander writes")
        time.sleep(3)
        times_s = sorted(call.took_s for call in self._calls()[CALLS_PER_S // 2 :])
        self._usual_s = times_s[len(times_s) // 2]

    def start_again(self, *flags: str) -> None:
        """Start the nodes after they were killed, with further flags. Return when all partitions confirm writes."""
        for name in self.cluster.names:
            self.cluster._arguments[name] += flags
            self.cluster.start(name)
        self.db.set_many({f"probe:{number}": 0 for number in range(500)})

    def _calls(self) -> list[Call]:
        lines = [line.split() for line in (self.home / "calls").read_text().split("\n")[:-1]]
        return [Call(float(began_s), float(took_s), has_failed == "1") for began_s, took_s, has_failed in lines]

    def status(self, name: str) -> list[Any]:
        """Return one figure of the status of each node."""
        return [ask_status(address, 30, self._key_file)[name] for address in self.cluster.addresses.values()]

    def wait(self, is_over: Callable[[], object]) -> None:
        wait_until(is_over, "the event is over", TIMEOUT_S, _POLL_S)

    def is_empty(self) -> bool:
        return bool(max(self.status("memory_bytes")) < _EMPTY_BYTES)

    def wait_until_empty(self) -> None:
        self.wait(self.is_empty)

    @contextmanager
    def measuring(self, title: str, at_s: float = 0.0) -> Iterator[None]:
        """Add a row for the calls that begin during a block. The block begins at the Unix time `at_s`, if given."""
        if at_s:
            assert time.time() < at_s, "the machine is too busy: the event has begun during its preparation"
            time.sleep(at_s - time.time())
        began_s = time.time()
        yield
        self.add_row(title, began_s, time.time())

    def add_row(self, title: str, began_s: float, ended_s: float) -> None:
        """Add a row for the calls that began between two Unix times, when all have ended."""
        last_s = max(ended_s, began_s + 2 / CALLS_PER_S)
        self.wait(lambda: sum(call.began_s > last_s for call in self._calls()) > CALLS_PER_S)
        calls = [call for call in self._calls() if began_s <= call.began_s <= last_s]
        self.rows.append(Row(title, ended_s - began_s, self._usual_s, calls))

    def time_after_filling(self) -> float:
        """Return a Unix time by which all items can be written, by the time that a sample of keys takes."""
        began_s = time.time()
        for batch in range(4):
            self.db.set_many({f"sample:{batch}:{number}": _VALUE for number in range(5 * _BATCH)}, ttl=1)
        return time.time() + 3 + 3 * (time.time() - began_s) * self.count / (20 * _BATCH)

    def set_keys(self, expire_at_s: float = 0.0) -> None:
        for first in range(0, self.count, 5 * _BATCH):
            keys = {f"item:{number:011}": _VALUE for number in range(first, min(self.count, first + 5 * _BATCH))}
            self.db.set_many(keys, ttl=expire_at_s - time.time() if expire_at_s else None)

    def produce(self, option: str = "", at_s: float = 0.0, **settings: Any) -> gimmal.Queue[Any]:
        """Fill a queue. An `option` such as `delay` is set so that it ends at one Unix time for all messages."""
        queue = self.db.queue("jobs", **settings)
        for _ in range(self.count // _BATCH):
            options: dict[str, Any] = {option: at_s - time.time()} if option else {}
            queue.produce_many([_VALUE] * _BATCH, **options)
        return queue


def expiry(scene: Scene) -> None:
    scene.start()
    scene.set_keys(at_s := scene.time_after_filling())
    with scene.measuring("keys expire together", at_s):
        scene.wait_until_empty()


def restart(scene: Scene) -> None:
    scene.start()
    scene.set_keys(at_s := scene.time_after_filling())
    scene.cluster.kill(*scene.cluster.names)
    time.sleep(max(0.0, at_s - time.time()))
    scene.start_again()
    with scene.measuring("a restart finds all keys expired"):
        scene.wait_until_empty()


def eviction(scene: Scene) -> None:
    limit_bytes = scene.count * _KEY_BYTES
    scene.start(policy="lru", max_memory=limit_bytes)
    scene.set_keys()
    scene.cluster.kill(*scene.cluster.names)
    scene.start_again(f"--max-memory={limit_bytes // 2}")
    with scene.measuring("a full cache restarts with half its `max_memory`"):
        scene.wait(lambda: max(scene.status("memory_bytes")) <= 0.51 * limit_bytes)


def delete_prefix(scene: Scene) -> None:
    scene.start()
    scene.set_keys()
    with scene.measuring("`delete_prefix`"):
        scene.db.delete_prefix("item:")


def delays(scene: Scene) -> None:
    scene.start()
    queue = scene.produce("delay", at_s := scene.time_after_filling())
    with scene.measuring("delayed messages become due", at_s):
        queue.consume(timeout=10)
        time.sleep(2)  # there is no end to wait for, because a node does nothing for each message


def message_expiry(scene: Scene) -> None:
    scene.start()
    scene.produce("expires", at_s := scene.time_after_filling())
    with scene.measuring("messages expire together", at_s):
        scene.wait_until_empty()


def leases(scene: Scene) -> None:
    scene.start()
    queue, at_s = scene.produce(), scene.time_after_filling()
    for _ in range(scene.count // _BATCH):
        queue.update(lease=at_s - time.time())
        queue.consume_many(_BATCH)
    with scene.measuring("leases expire together", at_s):
        scene.wait(lambda: not queue.stats()["in_progress"])


def retention(scene: Scene) -> None:
    scene.start()
    began_s = time.time()
    queue = scene.produce(retention=TIMEOUT_S)
    queue.purge()
    at_s = time.time() + 3 + scene.count / 100_000
    queue.update(retention=at_s - began_s)
    assert scene.count * len(_VALUE) < _EMPTY_BYTES or not scene.is_empty(), "the queue retains the purged messages"
    with scene.measuring("the retention of messages ends, as fast as they were produced", at_s):
        scene.wait_until_empty()


def purge(scene: Scene) -> None:
    scene.start()
    queue = scene.produce()
    with scene.measuring("a queue is purged"):
        queue.purge()
        scene.wait_until_empty()


def deletion(scene: Scene) -> None:
    scene.start()
    queue = scene.produce()
    with scene.measuring("a queue is deleted"):
        queue.delete()
        scene.wait_until_empty()


def rewrite(scene: Scene) -> None:
    scene.start()
    scene.set_keys()
    for _ in range(20 + 2 * scene.count * _KEY_BYTES // 1_000_000):  # the log becomes far larger than the data
        scene.db.set("ballast", bytes(1_000_000))
    counts, size_bytes, began_s = scene.status("disk_rewrites"), sum(scene.status("disk_bytes")), time.time()
    while sum(scene.status("disk_bytes")) < size_bytes + 2_000_000 and scene.status("disk_rewrites") == counts:
        began_s = time.time()
        time.sleep(_POLL_S)
    scene.wait(lambda: all(now > before for now, before in zip(scene.status("disk_rewrites"), counts, strict=True)))
    scene.add_row("the log is rewritten", began_s, time.time())


def check(scene: Scene) -> None:
    scene.start()
    scene.cluster.kill(*scene.cluster.names)
    for name in scene.cluster.names:
        _append_frames(scene.home / name, scene.count)
    (scene.home / "sitecustomize.py").write_text(_CHECK_ON_DEMAND)
    path = os.pathsep.join([str(scene.home), str(Path(gimmal.__file__).parents[1]), str(Path(__file__).parents[1])])
    with mock.patch.dict(os.environ, PYTHONPATH=path):
        scene.start_again()
    time.sleep(2)
    with scene.measuring("the daily check of the log"):
        (scene.home / "begin").touch()
        scene.wait(lambda: len(list(scene.home.glob("checked-*"))) == len(scene.cluster.names))


def _append_frames(data_dir: Path, frame_count: int) -> None:
    """Give the log of a stopped node one frame for each of so many single writes, which would take long to make."""
    identity = read_journal((data_dir / "journal").read_bytes()).identity
    assert identity is not None, "the node has joined its cluster"
    log = WriteAheadLog(LogFiles(data_dir), identity.cluster)
    list(log.restore(identity.cluster))
    for number in range(frame_count // _BATCH):
        log.append(identity.cluster, DiskWrite(number + 1, [append_frame([])] * _BATCH))
    log.close()


def move(scene: Scene) -> None:
    scene.start()
    scene.produce()
    follower = next(name for name in scene.cluster.names if name != scene.cluster.leader_of_queue("jobs"))
    scene.cluster.add_node()
    with scene.measuring("a queue moves to another node"):
        scene.cluster.drain(follower, TIMEOUT_S)


def repair(scene: Scene) -> None:
    scene.start(data_dir=False)
    scene.set_keys()
    scene.cluster.kill("n3")
    time.sleep(4)  # the failover is another event
    scene.cluster.start("n3")
    with scene.measuring("a node without a disk returns empty (a repair, which does not rest)"):
        scene.cluster.wait_healthy(TIMEOUT_S)
    assert min(scene.status("memory_bytes")) > scene.count * len(_VALUE), "the node has all keys again"


class _EndOfPause(Progress):
    """Notes when a backup begins to read, which is when the writes continue."""

    at_s = 0.0

    def begin(self, *_: Any) -> None:
        self.at_s = time.time()


def backup(scene: Scene) -> None:
    scene.start()
    scene.set_keys()
    began_s, end_of_pause = time.time(), _EndOfPause()
    back_up(scene.db, scene.home / "backup", 60, end_of_pause)
    ended_s = time.time()
    scene.add_row("a backup pauses the writes", began_s, end_of_pause.at_s)
    scene.add_row("a backup is read", end_of_pause.at_s, ended_s)


EVENTS = {
    event.__name__: event
    for event in (
        *(expiry, restart, eviction, delete_prefix, delays, message_expiry, leases, retention, purge, deletion),
        *(rewrite, check, move, repair, backup),
    )
}


def write_page(rows: list[Row], item_count: int) -> None:
    """Write the table to the page on performance."""
    from benchmarks.pages import DOCS, replace_section  # noqa: PLC0415 - only this needs matplotlib

    build = "from source" if str(replica.__file__).endswith(".py") else "compiled"
    note = (
        f"One run with {item_count:,} keys or messages for each event, with gimmal {gimmal.__version__}, {build}. "
        f"Clients and nodes shared one disk and {processors()}."
    )
    replace_section(DOCS / "explanation/performance.md", "pauses", table(HEAD, [row.cells() for row in rows]), note)


def main() -> None:
    """Print a row for each event."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pauses", description=__doc__)
    parser.add_argument("events", nargs="*", metavar="EVENT", help=f"by default all: {', '.join(EVENTS)}")
    parser.add_argument("--count", type=int, default=200_000, help="the keys or messages of each event")
    parser.add_argument("--write", action="store_true", help="write the table to the page on performance")
    options = parser.parse_args()
    if unknown := [name for name in options.events if name not in EVENTS]:
        parser.error(f"unknown events: {', '.join(unknown)}")
    if options.write and options.events:
        parser.error("--write needs all events")
    rows = []
    print(table(HEAD, []))
    for name in options.events or EVENTS:
        with ExitStack() as stack:
            scene = Scene(stack, options.count)
            EVENTS[name](scene)
        rows += scene.rows
        for row in scene.rows:
            print(f"| {' | '.join(row.cells())} |", flush=True)
    if options.write:
        write_page(rows, options.count)


if __name__ == "__main__":
    main()
