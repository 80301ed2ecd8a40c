"""A full backlog fails again and again, in containers that have twice `max_memory`: 20 times with `--full`."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.client.queues.settle import receipt_of, settle
from gimmal.errors import OutOfMemory
from gimmal.store.queues.commands import NACK
from gimmal.store.queues.message import FRAMES_HEADING
from tests.docker.containers import HarshCluster
from tests.docker.images import BUILD_S, Images

MAX_MEMORY_MIB = 64
"""The interpreter takes about 45 MiB, so twice a smaller limit would not hold both."""

BATCH = 250
_WAIT_S = 600.0
_RETURNS_MEMORY_S = 45.0
"""A leader frees a part of its memory only after a lease of 30 s, and a node returns free memory every 5 s."""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(BUILD_S + 3_600)]


def resident_mib(cluster: HarshCluster) -> dict[str, float]:
    """Return the memory of each node, without mapped files: the kernel drops those when a container is nearly full."""
    pids = cluster.pids
    assert tuple(pids) == cluster.names, "a node was killed"
    texts = {name: Path(f"/proc/{pid}/status").read_text(encoding="utf-8") for name, pid in pids.items()}
    return {name: int(text.partition("RssAnon:")[2].split()[0]) / 1024 for name, text in texts.items()}


def fail_a_batch(client: gimmal.Client, number: int) -> int:
    """Let the next messages fail with a new traceback, in one command, as a consumer does. Return their number."""
    queue = client.queue("jobs")
    messages = queue.consume_many(BATCH, f"worker-{number}-7f9c6d5b8-x2x4q")
    receipts = [receipt_of(queue._shards, message) for message in messages]
    text = f"ConnectionError: request {number} has failed".encode().ljust(250, b".")
    text += FRAMES_HEADING + b'  File "jobs.py", line %d, in run\n'.ljust(110) % number * 6
    queue._client.run(settle(queue._shards, NACK, receipts, (True, None), text), None)
    return len(messages)


@pytest.mark.parametrize("allocator", ["default", "malloc"])
def test_a_full_backlog_fails_restarts_and_drains_within_the_limit(
    images: Images, allocator: str, report: Callable[[str], None], *, full: bool
) -> None:
    with (
        HarshCluster(images.node, data_dir=True, max_memory_mib=MAX_MEMORY_MIB, allocator=allocator) as cluster,
        cluster.connect(timeout=60.0) as client,
    ):
        empty_mib, ratios = resident_mib(cluster), list[float]()

        def growth_mib() -> dict[str, float]:
            return {name: size_mib - empty_mib[name] for name, size_mib in resident_mib(cluster).items()}

        def measure(event: str) -> None:
            grown = growth_mib()
            counted = {
                name: int(ask_status(at, 60.0)["memory_bytes"]) / 2**20 for name, at in cluster.addresses.items()
            }
            ratios.extend(grown[name] / counted[name] for name in grown)
            report(f"{event}, MiB grown/counted: " + ", ".join(f"{grown[one]:.1f}/{counted[one]:.1f}" for one in grown))

        # The backoff is long enough for much of the backlog to be delayed, which takes the most memory.
        queue = client.queue("jobs", max_attempts=20 if full else 2, backoff=8.0, backoff_max=8.0)
        with suppress(OutOfMemory):
            while True:
                queue.produce_many([bytes(200)] * BATCH)
        count, failed = queue.stats()["pending"], 0
        measure(f"{count} jobs")
        while queue.stats()["dead_letter"] < count:
            before, failed = failed, failed + fail_a_batch(client, failed)
            if failed // count > before // count:
                measure(f"{failed // count} failures each")

        for name in cluster.names:
            cluster.kill(name)
        for name in cluster.names:
            cluster.start(name)
        cluster.wait_in_sync(_WAIT_S)
        measure("restarted")

        assert queue.redrive() == count
        while queue.stats()["completed"] < count:
            messages = queue.consume_many(BATCH)
            client.set("last result", bytes(100))
            queue.ack_many(messages)
        assert max(ratios) <= 1.3

        # This figure has no bound, because it depends on where the allocator has placed the objects that are left.
        time.sleep(_RETURNS_MEMORY_S)
        report("drained, MiB kept: " + ", ".join(f"{size_mib:.1f}" for size_mib in growth_mib().values()))
