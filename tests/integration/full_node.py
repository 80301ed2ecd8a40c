"""A real node whose memory is full."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from uuid import uuid4

import gimmal
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S

MEMORY_BYTES = 2_000_000
RESULT = "x" * 3_000
"""More than fits after `fill`, even if a few small jobs have ended."""


@contextmanager
def small_node() -> Iterator[str]:
    """Yield the URL of a node with `MEMORY_BYTES`."""
    with LocalCluster(nodes=1, partitions=4, max_memory=MEMORY_BYTES) as cluster:
        url = f"gimmal://{cluster.seeds}/?timeout={PATIENCE_S}"
        yield url
        gimmal.shared(url).close()


def fill(url: str) -> None:
    """Write keys until the node refuses them."""
    for size in (200_000, 20_000, 2_000, 1):
        with suppress(gimmal.OutOfMemory):
            while True:
                gimmal.shared(url).set(uuid4().hex, bytes(size))
