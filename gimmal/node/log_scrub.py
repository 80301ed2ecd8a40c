"""Reads the log of a running node once a day, to find damage while the memory still has all data."""

import asyncio
import logging
import os
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from gimmal.storage.frames import HEADER_BYTES, read_header
from gimmal.storage.log_reader import LogReader

logger = logging.getLogger("gimmal.node")

SCRUB_EVERY_S: Final = 24 * 3600.0
_BYTES_PER_S: Final = 8 * 1024 * 1024


async def scrub(list_segments: Callable[[], dict[int, Path]], on_damage: Callable[[], None]) -> None:
    """Check the segments every `SCRUB_EVERY_S`, until the task is cancelled."""
    while True:
        await asyncio.sleep(SCRUB_EVERY_S)
        damage = await find_damage(list_segments())
        if damage:
            logger.error("log damaged, all replicas are written anew: %s. Check the disk", damage)
            on_damage()


async def find_damage(segments: dict[int, Path]) -> str:
    """Return where a synced frame is missing; an empty text if none is. The node may write the log meanwhile."""
    try:
        starts = {first: await asyncio.to_thread(_read, path, HEADER_BYTES) for first, path in segments.items()}
        reader = LogReader({first: read_header(start) for first, start in starts.items()})
        for first, path in segments.items():
            if first >= reader.oldest:
                content = await asyncio.to_thread(_read, path)
                await asyncio.to_thread(deque, reader.payloads(first, content), 0)
                await asyncio.sleep(len(content) / _BYTES_PER_S)
    except FileNotFoundError:
        return ""  # a rewrite has replaced these segments
    except OSError as reason:
        return str(reason)
    return reader.damage


def _read(path: Path, size_bytes: int = -1) -> bytes:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # the page cache would hide the damage
        return file.read(size_bytes)
