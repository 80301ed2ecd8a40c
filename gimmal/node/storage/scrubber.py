"""Reads the log of a running node once a day, to find damage while the memory still has all data."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from gimmal.node.storage.files import FileContent, LogError, LogFiles
from gimmal.system.calls import bypass_cache
from gimmal.wire.segments import HEADER_BYTES, LogReader, read_header

logger = logging.getLogger("gimmal.node")

SCRUB_EVERY_S: Final = 24 * 3600.0
_BYTES_PER_S: Final = 8 * 1024 * 1024


async def scrub(data_dir: Path, on_damage: Callable[[], None]) -> None:
    """Check the segments every `SCRUB_EVERY_S`, until the task is cancelled."""
    while True:
        await asyncio.sleep(SCRUB_EVERY_S)
        files = LogFiles(data_dir)
        segment, damage = await find_damage(files.paths())
        if damage:
            logger.error("log damaged, all replicas are written anew: %s. Check the disk", damage)
            try:
                logger.error("damaged segment kept in %s", await asyncio.to_thread(files.set_aside, [segment]))
            except LogError as error:  # the memory may have the only intact replica, so the repair matters more
                logger.error("damaged segment not kept: %s", error.__cause__)
            on_damage()


async def find_damage(segments: dict[int, Path]) -> tuple[int, str]:
    """Return the first damaged segment and its fault; (0, "") if there is none. The node may write meanwhile."""
    first = 0
    try:
        headers = {}
        for first, path in segments.items():
            headers[first] = read_header(await asyncio.to_thread(_read, path, 0, HEADER_BYTES))
        reader = LogReader(headers)
        for first, path in segments.items():
            if first >= reader.oldest:
                content = FileContent(partial(_read, path), (await asyncio.to_thread(path.stat)).st_size)
                await asyncio.to_thread(deque, reader.payloads(first, content), 0)
                if reader.damage:  # missing frames at the end of a segment show only in the next one
                    return max([one for one in segments if one <= reader.first_missing], default=first), reader.damage
                await asyncio.sleep(len(content) / _BYTES_PER_S)
    except FileNotFoundError:
        pass  # a rewrite has replaced these segments
    except OSError as reason:
        return first, str(reason)
    return 0, ""


def _read(path: Path, start: int, size_bytes: int) -> bytes:
    with path.open("rb") as file:
        bypass_cache(file.fileno())  # the page cache would hide the damage
        file.seek(start)
        return file.read(size_bytes)
