"""Under trio, each way into the asyncio client says that it needs asyncio."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import gimmal

SEEDS = "127.0.0.1:1"
WAYS: dict[str, Callable[[Path], Awaitable[object]]] = {
    "connect_async": lambda _: gimmal.connect_async(SEEDS),
    "open_async": gimmal.open_async,
    "shared_async": lambda _: gimmal.shared_async(SEEDS),
    "enqueue_async": lambda _: gimmal.App("shop", url=SEEDS).job(lambda: None, name="job").enqueue_async(),
    "unique": lambda _: gimmal.App("shop", url=SEEDS).job(lambda: None, name="job", unique=True).enqueue_async(),
    "drain_async": lambda _: gimmal.App("shop", url=SEEDS).drain_async(),
}


@pytest.mark.parametrize("way", WAYS)
def test_the_error_names_asyncio(way: str, tmp_path: Path) -> None:
    steps = WAYS[way](tmp_path).__await__()
    with pytest.raises(gimmal.ConfigError, match="need an event loop of asyncio"):
        next(steps)  # as trio does, without a loop of asyncio
