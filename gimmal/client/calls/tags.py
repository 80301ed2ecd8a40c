"""Divides the keys of a call among commands, but never those with one hash tag: users rely on it for atomicity."""

from collections.abc import Iterable
from typing import Final

from gimmal.errors import TooLarge
from gimmal.hashing.slots import hash_tag
from gimmal.wire import limits
from gimmal.wire.quoting import quoted, with_key

IN_PARTS: Final = "If they need not be atomic together, pass them in several calls"


def by_tag(keys: Iterable[bytes]) -> list[list[bytes]]:
    """Return the keys of each hash tag, and each other key by itself, in the order of their first appearance."""
    units: list[list[bytes]] = []
    unit_by_tag: dict[bytes, list[bytes]] = {}
    for key in keys:
        tag = hash_tag(key)
        if tag in unit_by_tag:
            unit_by_tag[tag].append(key)
        else:
            units.append([key])
            if tag:
                unit_by_tag[tag] = units[-1]
    return units


def divided(size_by_key: dict[bytes, int]) -> list[list[bytes]]:
    """Return the keys for each command. Raises TooLarge if those of one tag do not fit into one."""
    parts: list[list[bytes]] = []
    room_bytes = 0
    for unit in by_tag(size_by_key):
        size_bytes = size_by_key[unit[0]] if len(unit) == 1 else sum([size_by_key[key] for key in unit])
        if len(unit) > limits.ATOMIC_MAX or size_bytes > limits.SET_MANY_BYTES_MAX:
            raise _too_large(unit, size_bytes)
        if size_bytes > room_bytes or len(parts[-1]) + len(unit) > limits.OPERATIONS_MAX:
            parts.append([])
            room_bytes = limits.SET_MANY_BYTES_MAX
        parts[-1] += unit
        room_bytes -= size_bytes
    return parts


def _too_large(keys: list[bytes], size_bytes: int) -> TooLarge:
    """Return the error for keys with one hash tag that one command cannot take."""
    error = TooLarge(
        f"the call has {len(keys):,} keys with the hash tag {quoted(hash_tag(keys[0]))}, with {size_bytes:,} bytes. "
        f"Such keys are never divided, and the maximum is {limits.ATOMIC_MAX:,} keys and "
        f"{limits.SET_MANY_BYTES_MAX:,} bytes. Nothing was sent. {IN_PARTS}"
    )
    with_key(error, keys[0])
    return error
