"""SCAN and COUNT, which read the keys of a partition in pages. `gimmal.store.scan_cursors` explains their order."""

from collections.abc import Iterable
from typing import Any, Final

from gimmal.store.key_state import Keys
from gimmal.store.keys import DELETE_PREFIX, PART, POSITION, TOKEN
from gimmal.store.scan_cursors import cursor_of, stamp_after, stamp_of, unread_of
from gimmal.store.table.names import Listing, Names
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import PREFIX
from gimmal.wire.permissions import READ

_SIZED_MAX: Final = 1_024  # the keys whose sizes one step of background work can find


def page_length(command: Command) -> int:
    """Return how many keys one SCAN, COUNT or DELETE_PREFIX examines, or a command that does more with each key."""
    if command[0] == COUNT:
        return limits.COUNT_EXAMINED_MAX
    return limits.SCAN_EXAMINED_MAX if command[0] in (SCAN, DELETE_PREFIX) else _SIZED_MAX


def _found_max(command: Command) -> int:
    length = page_length(command)
    return min(length, limits.PREFIX_DELETED_MAX) if command[0] == DELETE_PREFIX else length


def count_at_once(keys: Keys, now_ms: int, command: Command) -> tuple[int, int, Any] | None:
    """Return the only page of a COUNT of all keys, or of those of a Redis database, without reading them.

    Returns None for other commands, and if too many keys may have expired and are not removed yet.
    """
    code, prefix, position, token = command
    if code != COUNT or position or stamp_of(token):
        return None
    total = keys.databases.get(prefix) if prefix else len(keys.records)
    if total is None:
        return None
    if not total or keys.expires_at_ms.floor > now_ms:
        return -1, keys.removals, total
    expired = keys.expires_at_ms.up_to(now_ms, _SIZED_MAX, ())
    if expired.floor <= now_ms:
        return None
    return -1, keys.removals, total - sum([key.startswith(prefix) for key in expired.keys])


def _unread(command: Command, total: int) -> int:
    """Return how many of `total` keys a scan has yet to examine."""
    _, _, position, token = command
    return min(unread_of(position, token), total)


def is_last_page(keys: Keys, command: Command) -> bool:
    """Return whether a command is certain to finish the present keys of its partition."""
    return _unread(command, len(keys.records)) <= _found_max(command)


def read_page(keys: Keys, now_ms: int, command: Command) -> tuple[int, int, Any]:
    """Return the position and the token of the next page, and the keys of this one. COUNT returns their number."""
    return count_at_once(keys, now_ms, command) or read_listed(
        keys, now_ms, command, keys.table.listing(), stamp_after(keys.removals)
    )


def read_listed(keys: Keys, now_ms: int, command: Command, listing: Listing, stamp: int) -> tuple[int, int, Any]:
    """As `read_page`, in the order that the keys had when they had `stamp` (`gimmal.store.scan_cursors`)."""
    code, prefix, _, token = command
    start = _unread(command, listing.length)
    lowest, found_max = max(0, start - page_length(command)), _found_max(command)
    has_removals = stamp != stamp_after(keys.removals)
    found: list[bytes] = []
    while start > lowest:  # only many matches shorten a page, so that a rare prefix takes few commands
        begin = max(lowest, start - found_max)
        more = _live_keys(keys, now_ms, listing.parts(begin, start, prefix), has_removals=has_removals)
        if len(more) + len(found) > found_max:
            break
        start, found = begin, more + found
    is_only_page = not start and not stamp_of(token)
    position, token = (-1, keys.removals) if is_only_page else cursor_of(stamp, start)
    if code == COUNT:
        return position, token, len(found)
    return position, token, tuple(found)


def _live_keys(
    keys: Keys, now_ms: int, parts: Iterable[tuple[Names | None, list[bytes]]], *, has_removals: bool
) -> list[bytes]:
    """Return the keys of some parts of a listing that still exist, and have not expired."""
    found: list[bytes] = []
    for names, listed in parts:
        if has_removals and (names is None or not keys.table.has_lost_none_of(names)):
            found += [key for key in listed if key in keys.records and not keys.has_expired(key, now_ms)]
        elif (keys.expires_at_ms.floor if names is None else keys.expires_at_ms.floor_of(names.page)) <= now_ms:
            found += [key for key in listed if not keys.has_expired(key, now_ms)]
        else:
            found += listed
    return found


def page_steps(keys: Keys, command: Command) -> int:
    """Return how many keys and pages of the table `read_page` passes at most."""
    return keys.table.page_count + min(_unread(command, len(keys.records)), page_length(command))


SCAN: Final[int] = PART.scan(5, "scan", read_page, PREFIX, POSITION, TOKEN, permission=READ, steps=page_steps)
COUNT: Final[int] = PART.scan(13, "count", read_page, PREFIX, POSITION, TOKEN, permission=READ, steps=page_steps)


class Scan:
    """The arguments of a SCAN or COUNT."""

    def __init__(self, command: Command) -> None:
        _, self.prefix, self.position, self.token = command
