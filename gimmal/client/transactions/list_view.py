"""Read-your-writes for lists in a transaction: overlays its writes on a stored list, without fetching the items."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any, Final, TypeAlias

from gimmal.store import lists
from gimmal.types import Command

Run: TypeAlias = range | tuple[bytes, ...]
"""Neighbouring items: their indexes in the cluster, or the items themselves if the transaction has added them."""

WRITES: Final = frozenset([lists.PUSH, lists.INSERT, lists.REPLACE, lists.REMOVE, lists.TRIM])


Searched: TypeAlias = tuple[bytes, bool]
"""The result of `lists.searched_by`."""


def searched_by(commands: Iterable[Command]) -> list[Searched]:
    """Return what writes search for."""
    return [lists.searched_by(command) for command in commands if command[0] in lists.SEARCHING]


class ListView:
    """The items as a sequence of runs. `stored_indexes` must have an item before a write or read searches for it."""

    def __init__(self, stored_length: int) -> None:
        self.stored_indexes: dict[Searched, list[int]] = {}
        self.fetched: tuple[int, Sequence[bytes]] = 0, ()  # the items that were read last, after the index of the first
        self._runs: list[Run] = [range(stored_length)]

    @property
    def length(self) -> int:
        """The number of items."""
        return sum(map(len, self._runs))

    def between(self, start: int, stop: int) -> list[Run]:
        """Return the items from `start` to below `stop`. Their indexes in the cluster rise."""
        found: list[Run] = []
        for run in self._runs:
            if part := run[max(0, start) : max(0, stop)]:
                found.append(part)
            start, stop = start - len(run), stop - len(run)
        return found

    def indexes_of(self, searched: Searched) -> list[int]:
        """Return the indexes of all equal items."""
        stored, found, first = self.stored_indexes[searched], list[int](), 0
        item, ignores_notes = searched
        pattern = lists.pattern_for(item) if ignores_notes else None
        matches = item.__eq__ if pattern is None else pattern.matches
        for run in self._runs:
            if isinstance(run, range):
                found += [first + index - run.start for index in _within(stored, run.start, run.stop)]
            else:
                found += [first + index for index, other in enumerate(run) if matches(other)]
            first += len(run)
        return found

    def apply(self, command: Command) -> Any:
        """Apply one of `WRITES`, as its handler in `gimmal.store.lists` does. A result has 0 in place of its work."""
        code, _, *arguments = command
        length = self.length
        if code == lists.PUSH:
            items, _, is_right, _ = arguments
            end = -1 if is_right else 0
            if self._runs and isinstance(run := self._runs[end], tuple):  # each further run would slow all later steps
                self._runs[end] = run + items if is_right else items[::-1] + run
            else:
                self._runs = [*self._runs, items] if is_right else [items[::-1], *self._runs]
            return self.length
        if code == lists.TRIM:
            first, stop = lists.kept_by_trim(length, *arguments)
            self._runs = self.between(first, stop)
            return (0, first, length - stop) if first < stop else (0, length, 0)
        if code == lists.REPLACE:
            index, item = arguments
            if not -length <= index < length:
                return lists.no_such_index(index, length)
            self._replace(index % length, index % length + 1, item)
            return None
        if code == lists.INSERT:
            _pivot, item, is_after, *_ = arguments
            for index in self.indexes_of(lists.searched_by(command))[:1]:
                self._replace(index + is_after, index + is_after, item)
            return self.length if self.length > length else -1
        _item, count, *_ = arguments
        indexes = self.indexes_of(lists.searched_by(command))
        self._remove(indexes[count:] if count < 0 else indexes[: count or None])
        return 0, length - self.length

    def _replace(self, start: int, stop: int, item: bytes) -> None:
        self._runs = [*self.between(0, start), (item,), *self.between(stop, self.length)]

    def _remove(self, indexes: list[int]) -> None:
        runs, first = list[Run](), 0
        for run in self._runs:
            start = 0
            for index in _within(indexes, first, first + len(run)):
                runs.append(run[start : index - first])
                start = index - first + 1
            runs.append(run[start:])
            first += len(run)
        self._runs = [run for run in runs if run]


def _within(indexes: Sequence[int], start: int, stop: int) -> Sequence[int]:
    return indexes[bisect_left(indexes, start) : bisect_left(indexes, stop)]
