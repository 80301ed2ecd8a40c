"""Searches a list for an item. Equal models are one item, although their bytes differ (`gimmal.wire.notes`).

Nodes compare that way if the client asks. It cannot below a feature level, or for an item with very many parts. They
then find only the same bytes. If these are too few, the client reads the list, and names each form that it finds there.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from gimmal.client.calls.commands import Commands, encode_key
from gimmal.client.calls.flows import Flow
from gimmal.client.calls.numbers import integer
from gimmal.client.collections import reads
from gimmal.client.collections.lists import insertion, left_of, remove_all
from gimmal.client.collections.reads import ALL, MemberRange
from gimmal.client.values.encoding import Values
from gimmal.errors import InvalidArgument, PermissionDenied, WrongType
from gimmal.store import lists
from gimmal.store.collection import LIST
from gimmal.types import Command
from gimmal.wire import limits, notes


class Search:
    """The calls that search a list for one item. `level` returns that of the cluster, as far as the client knows.

    `needs_client` says whether nodes may miss an equal item.
    """

    def __init__(self, commands: Commands, values: Values, key: object, item: Any, level: Callable[[], int]) -> None:
        self._commands, self._values, self._key = commands, values, encode_key(key)
        self._sent = values.encode(item)
        self._pattern: notes.Pattern | None = None
        self._ignores_notes = False
        if notes.is_container(self._sent):
            searched = values.as_searched(item, self._sent)
            if level() >= lists.IGNORES_NOTES.level and notes.is_small(searched):
                self._sent, self._ignores_notes = searched, True
            else:
                self._pattern = notes.pattern_of(searched)
        self.needs_client = self._pattern is not None

    def _asking(self, command: Command) -> Command:
        return lists.IGNORES_NOTES.added_to(command, value=True) if self._ignores_notes else command

    # -- writes -------------------------------------------------------------------------------------------------

    def removal(self, count: object) -> Command:
        """Return the write that removes equal items."""
        return self._asking((lists.REMOVE, self._key, self._sent, integer("count", count)))

    def insertion(self, where: object, item: Any) -> Command:
        """Return the write that adds an item beside the first equal one."""
        return self._asking(insertion(self._key, self._sent, self._values.encode(item), where))

    def remove(self, command: Command) -> Flow[int]:
        """Send a `removal`, and return the number of removed items."""
        code, key, item, count, *_ = command
        total = yield from remove_all(self._commands, command)
        while self.needs_client and (not count or total < abs(count)):
            before = total
            writes, were_read = yield from self._for_other_forms((code, key, item, left_of(count, total)))
            for write in writes:
                total += yield from remove_all(self._commands, write)
            if not were_read or total - before >= sum(abs(wanted) for *_, wanted in writes):  # else others were faster
                break
        return total

    def insert(self, command: Command) -> Flow[int]:
        """Send an `insertion`, and return its result."""
        length: int = yield self._commands.one(command)
        if length < 0 and self.needs_client:
            writes, _ = yield from self._for_other_forms(command)
            for write in writes:
                length = yield self._commands.one(write)
        return length

    def _for_other_forms(self, command: Command) -> Flow[tuple[list[Command], bool]]:
        """Return `_for_equal_items`, and True. A client that may only write tries the form of 0.9.0, without notes."""
        try:
            return (yield from self._for_equal_items(command, ())), True
        except PermissionDenied:
            code, key, item, *arguments = command
            plain = self._values.encode(self._values.decode(item))
            return [] if plain == item else [(code, key, plain, *arguments)], False

    def as_steps(self, command: Command, earlier: Sequence[Command]) -> Flow[list[Command]]:
        """Return what a transaction sends for a write, after its `earlier` ones. It does not depend on these reads."""
        earlier = [one for one in earlier if one[1] == self._key]
        wanted = _wanted_by(command) + _removed_by(earlier)[self._sent]
        with suppress(PermissionDenied, WrongType):  # the commit decides
            if wanted > limits.MEMBERS_MAX or len((yield from self._find(1, wanted))) < wanted:
                found = yield from self._for_equal_items(command, earlier)
                if any(item != self._sent for _, _, item, *_ in found):
                    return found
        return [command]

    def _for_equal_items(self, command: Command, earlier: Sequence[Command]) -> Flow[list[Command]]:
        """Return a REMOVE or INSERT for each form of the items that a write is for."""
        code, key, _, *arguments = command
        is_reverse = code == lists.REMOVE and arguments[0] < 0
        equal = [item for _, item in (yield from self._read_equal(is_reverse=is_reverse))]
        seen, removed = Counter(equal), Counter[bytes]()
        for write in earlier:  # in their order: a removal does not concern what is added after it
            added = [item for item in _added_by(write) if self._matches(item)]
            equal += added
            seen.update(added)
            for item, count in _removed_by([write]).items():
                removed[item] = min(seen[item], removed[item] + count)
        counts, left = Counter[bytes](), _wanted_by(command)
        for item in equal:
            removed[item] -= 1
            if removed[item] < 0 < left:
                counts[item], left = counts[item] + 1, left - 1
        if code == lists.INSERT:
            return [(code, key, item, *arguments) for item in counts]
        return [(code, key, item, -count if is_reverse else count) for item, count in counts.items()]

    # -- reads --------------------------------------------------------------------------------------------------

    def lpos(self, *, rank: object, count: object, maxlen: object) -> Flow[Any]:
        """Return the index of an equal item or None; with `count`, a list of indexes."""
        first = 1 if rank is None else integer("rank", rank, -limits.INTEGER_MAX)
        if not first:
            raise InvalidArgument("rank is 1 for the first equal item, or -1 for the last one, not 0")
        wanted = 1 if count is None else integer("count", count, 0) or limits.INTEGER_MAX
        within = (0 if maxlen is None else integer("maxlen", maxlen, 0)) or limits.INTEGER_MAX
        found = yield from self._find(first, wanted, within)
        if self.needs_client and len(found) < wanted:
            equal = yield from self._read_equal(is_reverse=first < 0, within=within)
            found = [index for index, _ in equal[abs(first) - 1 :][:wanted]]
        return next(iter(found), None) if count is None else found

    def _find(self, first: int, wanted: int, within: int = limits.INTEGER_MAX) -> Flow[list[int]]:
        """Return the indexes that a node finds."""
        found: list[int] = []
        while limit := min(wanted - len(found), limits.MEMBERS_MAX):
            skipped = abs(first) - 1 + len(found)
            find = lists.find_command(self._key, self._sent, skipped=skipped, limit=limit, is_reverse=first < 0)
            length, indexes = yield self._commands.one(self._asking(find))
            near = [index for index in indexes if (length - 1 - index if first < 0 else index) < within]
            found += near
            if len(near) < limit:
                break
        return found

    def _read_equal(self, *, is_reverse: bool, within: int = limits.INTEGER_MAX) -> Flow[list[tuple[int, bytes]]]:
        """Return the equal items among the first ones from an end, with their indexes. Each part is one snapshot."""
        found: list[tuple[int, bytes]] = []
        length = (yield reads.count(self._commands, self._key, LIST, ALL)) if is_reverse else 0
        for start in range(0, within, limits.SNAPSHOT_MEMBERS_MAX):
            part = MemberRange(
                start=start, stop=min(within, start + limits.SNAPSHOT_MEMBERS_MAX), is_reverse=is_reverse
            )
            _, items = yield from reads.stored_items(self._commands, self._key, LIST, part)
            found += [(start + rank, item) for rank, item in enumerate(items) if self._matches(item)]
            if len(items) < limits.SNAPSHOT_MEMBERS_MAX:
                break
        return [(length - 1 - rank, item) for rank, item in found] if is_reverse else found

    def _matches(self, item: bytes) -> bool:
        return self._pattern is not None and self._pattern.matches(item)


def _wanted_by(command: Command) -> int:
    """Return for how many items a REMOVE or INSERT searches."""
    code, _, _, count, *_ = command
    return (abs(count) or limits.INTEGER_MAX) if code == lists.REMOVE else 1


def _removed_by(writes: Sequence[Command]) -> Counter[bytes]:
    removed = Counter[bytes]()
    for write in writes:
        if write[0] == lists.REMOVE:
            _, _, item, *_ = write
            removed[item] += _wanted_by(write)
    return removed


def _added_by(write: Command) -> Sequence[bytes]:
    match write:
        case (lists.PUSH, _key, items, *_):
            return tuple(items)
        case (lists.INSERT | lists.REPLACE, _key, _place, item, *_):
            return (item,)
    return ()
