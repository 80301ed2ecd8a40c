"""All nodes end at once, or all machines lose power. Every acknowledged operation is there when the nodes are back.

Only a power loss of all machines with `fsync = "interval"` takes writes: those of the last second at most.

`--tries` is the number of failures in each test. `--fault-seed` repeats a plan.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random, SystemRandom
from typing import Literal, NamedTuple

import pytest

from gimmal.client.sync.client import Client
from gimmal.errors import OperationTimeout, StaleLease, Unavailable
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster, QueueLedger
from gimmal.wire.segments import HEADER_BYTES, encode_frame
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.power_loss import PowerLosses
from tests.integration.waiting import wait_until

COUNTERS = 16
WRITERS = 4
_UNSYNCED_S = 1.0
_CALL_S = 60.0
_EMPTY_FRAME_BYTES = len(encode_frame(bytes(4), 0, 0, b""))


class Failure(NamedTuple):
    """A failure of some of three nodes with this setting of `fsync`."""

    fsync: Literal["always", "interval"]
    loses_power: bool
    nodes: int = 3


class Load:
    """Clients that count, produce and consume all the time, and retry until a node is back.

    With `may_lose`, power losses may take the writes of the last second, and there are no queues.
    """

    def __init__(self, cluster: LocalCluster, *, may_lose: bool) -> None:
        self._may_lose = may_lose
        self.ledger = QueueLedger()
        self.counted, self.unknown = [0] * COUNTERS, [0] * COUNTERS
        self.set_at_s: dict[str, float] = {}
        self.unsynced_s: list[tuple[float, float]] = []  # the time before each power loss that may take writes
        self._produced = 0
        self._is_over = threading.Event()
        self._cluster = cluster

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the clients. The error of one is raised at the end."""
        steps = [(self._count, at) for at in range(COUNTERS)]
        steps += [(self._set, at) for at in range(WRITERS)]
        steps += [(step, at) for at in range(2) for step in (self._produce, self._consume) if not self._may_lose]
        with ThreadPoolExecutor(len(steps)) as pool:
            clients = [pool.submit(self._run, *step) for step in steps]
            try:
                yield
            finally:
                self._is_over.set()
            for client in clients:
                client.result()

    def _run(self, step: Callable[[Client, int], None], at: int) -> None:
        with self._cluster.connect(timeout=_CALL_S) as client:
            while not self._is_over.is_set():
                with suppress(Unavailable, StaleLease):  # not applied: `check` finds it if it was
                    step(client, at)

    def wait_for_writes(self) -> None:
        """Wait until the cluster is under load again."""
        enough = sum(self.counted) + COUNTERS
        wait_until(lambda: sum(self.counted) >= enough, "increments are acknowledged", 2 * _CALL_S)

    # If the nodes exit during each attempt of a call, its result is unknown.

    def _count(self, client: Client, at: int) -> None:
        try:
            client.incr(f"counter{at}")
            self.counted[at] += 1
        except OperationTimeout:
            self.unknown[at] += 1

    def _set(self, client: Client, at: int) -> None:
        key = f"key{at}-{len(self.set_at_s)}"
        with suppress(OperationTimeout):
            client.set(key, at)
            self.set_at_s[key] = time.monotonic()

    def _produce(self, client: Client, at: int) -> None:
        payload = f"{at}-{self._produced}"
        self._produced += 1
        try:
            self.ledger.produced(payload, client.queue("jobs").produce(payload))
        except OperationTimeout:
            self.ledger.leave_open(payload)

    def _consume(self, client: Client, at: int) -> None:
        self._settle_one(client, f"w{at}", 0.2)

    def _settle_one(self, client: Client, consumer: str, timeout: float) -> bool:
        """Consume and acknowledge a message. Return whether there was one."""
        queue, message = client.queue("jobs"), None
        with suppress(OperationTimeout):
            message = queue.consume(timeout=timeout)
        if message is None:
            return False
        self.ledger.delivered(message.payload, message.id, message.token, consumer)
        try:
            queue.ack(message)
            self.ledger.acknowledged(message.payload, message.token)
        except OperationTimeout:
            self.ledger.leave_ack_open(message.payload)
        return True

    def check(self) -> int:
        """Check that everything that was acknowledged is there, once. Return how many keys a power loss has taken."""
        with self._cluster.connect(timeout=_CALL_S) as client:
            lost = self.set_at_s.keys() - {*client.scan("key")}
            for key in lost:
                assert any(first_s <= self.set_at_s[key] <= last_s for first_s, last_s in self.unsynced_s), key
            rows = client.cluster().partitions
            named = {number for number, row in enumerate(rows) if row.has_lost_writes}
            assert {partition_of(key_slot(key.encode()), len(rows)) for key in lost} <= named
            if self._may_lose:
                return len(lost)
            for at, (counted, unknown) in enumerate(zip(self.counted, self.unknown, strict=True)):
                assert counted <= client.get(f"counter{at}") <= counted + unknown
            while self._settle_one(client, "last", 10.0):  # longer than it takes to detect a lost consumer
                pass
            left = client.queue("jobs").stats()
        assert (left["pending"], left["in_progress"], left["dead_letter"]) == (0, 0, 0)
        self.ledger.check().raise_if_wrong()
        return 0


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "failure",
    [
        Failure("interval", loses_power=False),
        Failure("always", loses_power=True),
        Failure("interval", loses_power=True),
        Failure("interval", loses_power=True, nodes=1),
    ],
    ids=lambda failure: f"{'power' if failure.loses_power else 'kill'}-{failure.fsync}-{failure.nodes}",
)
def test_nothing_acknowledged_is_lost_when_nodes_end_at_once(
    failure: Failure,
    request: pytest.FixtureRequest,
    directories: Path,
    monkeypatch: pytest.MonkeyPatch,
    report: Callable[[str], None],
) -> None:
    seed = request.config.getoption("--fault-seed") or SystemRandom().randrange(1 << 32)
    rng, tries = Random(seed), int(request.config.getoption("--tries"))
    fsync, loses_power, nodes = failure
    print(f"repeat with --fault-seed {seed}")
    may_lose = loses_power and fsync == "interval" and nodes == 3
    power = PowerLosses(directories, monkeypatch) if loses_power else None
    with LocalCluster(3, data_dir=True, fsync=fsync, partitions=64) as cluster:
        load = Load(cluster, may_lose=may_lose)
        started_s = time.monotonic()
        with load.running():
            for _ in range(tries):
                load.wait_for_writes()
                time.sleep(rng.uniform(0.1, 1.5))
                names, last_s = rng.sample(cluster.names, nodes), time.monotonic()
                cluster.kill(*names)
                if power is not None:
                    power.lose_power(
                        [path for name in names for path in directories.glob(f"gimmal-*/{name}.data")], rng
                    )
                if may_lose:  # by now the clients have noted all replies
                    load.unsynced_s.append((last_s - _UNSYNCED_S, time.monotonic()))
                for name in rng.sample(names, nodes):
                    cluster.restart(name)
                cluster.wait_healthy()
        lost = load.check()
        took_s = time.monotonic() - started_s
    report(
        f"\n{tries} failures of {nodes} of 3 nodes in {took_s:.0f} s: {lost} of {len(load.set_at_s):,} keys lost, "
        f"{sum(load.counted):,} increments, {sum(load.unknown)} with an unknown result"
    )


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_a_node_with_a_flipped_bit_is_in_sync_again(
    request: pytest.FixtureRequest, directories: Path, report: Callable[[str], None]
) -> None:
    seed = request.config.getoption("--fault-seed") or SystemRandom().randrange(1 << 32)
    rng, tries = Random(seed), int(request.config.getoption("--tries"))
    print(f"repeat with --fault-seed {seed}")
    values: dict[str, bytes] = {}
    with LocalCluster(3, data_dir=True, partitions=16) as cluster, cluster.connect(timeout=_CALL_S) as client:
        for _ in range(tries):
            written = {f"key{rng.randrange(500)}": rng.randbytes(100) for _ in range(100)}
            client.set_many(written)
            values |= written
            cluster.stop("n3")
            segment = rng.choice(sorted(directories.glob("gimmal-*/n3.data/log/*")))
            content = bytearray(segment.read_bytes())
            position = rng.randrange(len(content))
            content[position] ^= 1 << rng.randrange(8)
            segment.write_bytes(content)
            found = cluster.logs("n3").count("damaged")
            cluster.start("n3")
            cluster.wait_healthy()
            wait_until(lambda: has_all_in_sync(cluster), "n3 has caught up")
            if HEADER_BYTES <= position < len(content) - _EMPTY_FRAME_BYTES:  # the last frame only confirms the others
                assert cluster.logs("n3").count("damaged") > found
            assert client.get_many(values) == values
            assert cluster.compare_replicas().is_good
        report(f"\n{tries} flipped bits, {cluster.logs('n3').count(': damaged:')} in frames with data, 0 keys lost")


@pytest.mark.on_request
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("nodes", [1, 3])
def test_many_keys_are_loaded(nodes: int, full: bool, report: Callable[[str], None]) -> None:
    keys = 1_000_000 if full else 20_000
    with LocalCluster(nodes, data_dir=True) as cluster, cluster.connect(timeout=_CALL_S) as client:
        for first in range(0, keys, 5_000):
            client.set_many({f"key:{number:012}": bytes(100) for number in range(first, first + 5_000)})
        for source in ("entries", "snapshots"):  # a start writes snapshots
            cluster.kill(*cluster.names)
            started_s = time.monotonic()
            for name in cluster.names:
                cluster.start(name)
            cluster.wait_healthy()
            client.set("first", 0)
            report(
                f"\n{keys:,} keys from {source}, {nodes} nodes: {time.monotonic() - started_s:.1f} s to the first write"
            )
            assert client.count("key:") == keys
