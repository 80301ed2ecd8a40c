"""Reads the log of a running node once a day, to find damage while the memory still has all data."""

import asyncio
import logging
import os
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from gimmal.node.log_files import LogFiles
from gimmal.storage.frames import HEADER_BYTES, read_header
from gimmal.storage.log_reader import LogReader

logger = logging.getLogger("gimmal.node")

SCRUB_EVERY_S: Final = 24 * 3600.0
_BYTES_PER_S: Final = 8 * 1024 * 1024


async def scrub(files: LogFiles, on_damage: Callable[[], None]) -> None:
    """Check the segments every `SCRUB_EVERY_S`, until the task is cancelled."""
    while True:
        await asyncio.sleep(SCRUB_EVERY_S)
        segment, damage = await find_damage(files.paths())
        if damage:
            folder = await asyncio.to_thread(files.set_aside, [segment])
            logger.error(
                "log damaged, all replicas are written anew: %s. The segment is kept in %s. Check the disk",
                damage,
                folder,
            )
            on_damage()


async def find_damage(segments: dict[int, Path]) -> tuple[int, str]:
    """Return the first damaged segment and its fault; (0, "") if there is none. The node may write meanwhile."""
    first = 0
    try:
        headers = {}
        for first, path in segments.items():
            headers[first] = read_header(await asyncio.to_thread(_read, path, HEADER_BYTES))
        reader = LogReader(headers)
        for first, path in segments.items():
            if first >= reader.oldest:
                content = await asyncio.to_thread(_read, path)
                await asyncio.to_thread(deque, reader.payloads(first, content), 0)
                if reader.damage:  # missing frames at the end of a segment show only in the next one
                    return max([one for one in segments if one <= reader.first_missing], default=first), reader.damage
                await asyncio.sleep(len(content) / _BYTES_PER_S)
    except FileNotFoundError:
        pass  # a rewrite has replaced these segments
    except OSError as reason:
        return first, str(reason)
    return 0, ""


def _read(path: Path, size_bytes: int = -1) -> bytes:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # the page cache would hide the damage
        return file.read(size_bytes)
