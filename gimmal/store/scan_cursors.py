"""The cursors with which SCAN, COUNT and DELETE_PREFIX page through the keys of a partition.

All replicas keep the keys in the order of their insertion. A scan goes from the last key to the first, and its cursor
says how many are still *unread*. New keys are added behind these, and a removal only moves keys towards the front. So
a scan misses no key that exists throughout, and each page brings it closer to its end, on whichever node it continues.

A removal can move a key that was read back among the unread ones. So the cursor also has a *stamp*, which changes with
each removal. Pages with the same stamp have no key in common. A leader keeps the order that belongs to a stamp for as
long as it can: see `gimmal.node.data.listings`.

On the wire, a cursor is (position, token), and (0, 0) begins a scan. The token has both numbers. The position is 0, or
-1 after the last page. Nodes of 0.5.0 scan forwards, and return positive positions. So if a scan moves between the two
releases during an upgrade, each sees the other's cursor as the beginning. Only if one page finishes the partition, both
answer alike, with the number of removals as the token.
"""

from typing import Final

_UNREAD_LIMIT: Final = 1 << 32
_STAMP_MAX: Final = (1 << 31) - 1


def stamp_after(removals: int) -> int:
    """Return the stamp of a partition that has removed so many keys. The tokens of 0.5.0 have the stamp 0."""
    return 1 + removals % _STAMP_MAX


def stamp_of(token: int) -> int:
    """Return the stamp of the page that has returned a token."""
    return token // _UNREAD_LIMIT


def is_backwards(position: int, token: int) -> bool:
    """Return whether a cursor is from `cursor_of`. Otherwise it begins a scan, or is from a node of 0.5.0."""
    return not position and stamp_of(token) > 0


def unread_of(position: int, token: int) -> int:
    """Return how many keys a scan has yet to examine at most. At its beginning, that is more than any partition has."""
    return token % _UNREAD_LIMIT if is_backwards(position, token) else _UNREAD_LIMIT


def cursor_of(stamp: int, unread: int) -> tuple[int, int]:
    """Return the position and the token for the next page."""
    return 0 if unread else -1, stamp * _UNREAD_LIMIT + unread
