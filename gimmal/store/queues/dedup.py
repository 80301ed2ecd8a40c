"""Remembers the deduplication ids of a queue shard, oldest first, so that a message produced twice is added once.

The ids are in small blocks, which snapshots share until they change. An `OrderedDict` with a million ids would stop the
node for a quarter of a second when it grows, and a snapshot would have to copy it.
"""

from collections.abc import Iterator
from typing import Final, TypeAlias

from gimmal.store.footprint import shrink

Original: TypeAlias = tuple[int, int]
"""The number of the message that had an id first, and the expiry time of the id in Unix milliseconds."""

BLOCK_MAX = 256
_SHRINK_AT: Final = 16


class _Block:
    """Consecutive ids. With `is_shared`, a snapshot may have `originals`, so a change goes to a copy."""

    __slots__ = ("is_shared", "originals")

    def __init__(self) -> None:
        self.originals: dict[bytes, Original] = {}
        self.is_shared = False

    def writable(self) -> dict[bytes, Original]:
        if self.is_shared or len(self.originals) == _SHRINK_AT:  # only a copy frees the space of removed items
            self.originals, self.is_shared = self.originals.copy(), False
        return self.originals


class DedupIds:
    """The `Original` of each deduplication id. No block is empty."""

    __slots__ = ("_block_by_id", "_blocks")

    def __init__(self) -> None:
        self._blocks: list[_Block] = []
        self._block_by_id: dict[bytes, _Block] = {}

    def __len__(self) -> int:
        return len(self._block_by_id)

    def __contains__(self, dedup_id: bytes) -> bool:
        return dedup_id in self._block_by_id

    def __iter__(self) -> Iterator[bytes]:
        for block in self._blocks:
            yield from block.originals

    def items(self) -> Iterator[tuple[bytes, Original]]:
        """Yield each id with its original, the oldest first."""
        for block in self._blocks:
            yield from block.originals.items()

    def oldest(self) -> bytes:
        """Return the id that was stored first. There must be one."""
        return next(iter(self._blocks[0].originals))

    def original_of(self, dedup_id: bytes) -> Original:
        """Return the original of an id; (0, 0) if it is not here."""
        block = self._block_by_id.get(dedup_id)
        return (0, 0) if block is None else block.originals[dedup_id]

    def add(self, dedup_id: bytes, number: int, until_ms: int) -> None:
        """Add an id that is not here, as the newest."""
        if not self._blocks or len(self._blocks[-1].originals) >= BLOCK_MAX:
            self._blocks.append(_Block())
        block = self._block_by_id[dedup_id] = self._blocks[-1]
        block.writable()[dedup_id] = number, until_ms

    def remove(self, dedup_id: bytes) -> bool:
        """Remove an id. Return False if it is not here."""
        block = self._block_by_id.pop(dedup_id, None)
        if block is None:
            return False
        shrink(self._block_by_id)
        del block.writable()[dedup_id]
        if not block.originals:
            self._blocks.remove(block)
        return True

    def freeze(self) -> list[dict[bytes, Original]]:
        """Return the blocks, which later calls do not change. It takes no time for each id."""
        for block in self._blocks:
            block.is_shared = True
        return [block.originals for block in self._blocks]
