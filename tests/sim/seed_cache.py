"""Remembers the seeds that a search has found, so that the next search can try them first.

A seed is only a hint. When the product sends other messages, the faults of its schedule meet another state. So git
ignores the cache, and a search runs each seed before it relies on it. That also makes locks unnecessary: at worst, a
damaged or half-written file names a useless schedule.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote_plus

_DIRECTORY: Final = Path(__file__).parents[2] / "build" / "seeds"


def cached_seeds(search: str) -> list[int]:
    """Return the seeds that the search of this name has found last time, if any."""
    try:
        return [int(word) for word in (_DIRECTORY / quote_plus(search)).read_bytes().split()]
    except (OSError, ValueError):
        return []


def cache_seeds(search: str, seeds: Iterable[int]) -> None:
    """Replace the seeds of a search, unless the cache cannot be written."""
    with suppress(OSError):
        _DIRECTORY.mkdir(parents=True, exist_ok=True)
        (_DIRECTORY / quote_plus(search)).write_text("".join(f"{seed}\n" for seed in seeds), encoding="ascii")
