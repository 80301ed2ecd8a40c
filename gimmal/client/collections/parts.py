"""Divides a write to a collection into commands of `MEMBERS_MAX` members or items, which commit as one transaction.

The client, its transactions and the gateway all send such writes through `parts_of`, which also checks their size.
"""

from typing import Final

from gimmal.client.calls.halving import pages_of
from gimmal.errors import InvalidArgument, TooLarge
from gimmal.store.lists import PUSH
from gimmal.store.logs import APPEND
from gimmal.store.members import PUT_MEMBERS, REMOVE_MEMBERS, pairs_fit
from gimmal.store.transactions.steps import REPORT
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS, step_bytes

DIVISIBLE: Final = frozenset([PUT_MEMBERS, REMOVE_MEMBERS, PUSH, APPEND])


def parts_of(command: Command) -> list[Command]:
    """Return the commands for one of `DIVISIBLE`, of any length. Raises an error if it is empty or too large."""
    code, key, *arguments = command
    head, (listed, *options) = ((), arguments) if code in (PUSH, APPEND) else (arguments[:1], arguments[1:])
    length = limits.MEMBERS_MAX * (2 if code == PUT_MEMBERS else 1)
    if len(listed) <= length:
        _check(code, listed)
        return [command]
    parts: list[Command] = []
    for page in pages_of(listed, length):
        _check(code, tuple(page))
        parts.append((code, key, *head, page, *options))
        if code == APPEND:
            ttl_ms, offset = options
            options = [ttl_ms, min(offset + length, limits.INTEGER_MAX)]
    return parts


def _check(code: int, listed: tuple[bytes, ...]) -> None:
    if not listed:
        raise InvalidArgument("a write to a collection must name at least one member or item")
    size_bytes = sum(map(len, listed))
    if size_bytes > limits.SET_MANY_BYTES_MAX:
        raise _too_large(size_bytes)
    if code == PUT_MEMBERS and size_bytes > limits.FIELD_AND_VALUE_BYTES_MAX and not pairs_fit(listed):
        raise TooLarge(f"one field with its value can have {limits.FIELD_AND_VALUE_BYTES_MAX:,} bytes")


def _too_large(size_bytes: int) -> TooLarge:
    text = f"the write counts {size_bytes:,} bytes, and the maximum is {limits.SET_MANY_BYTES_MAX:,}: use several calls"
    return TooLarge(text)


def atomic_parts_of(command: Command) -> list[Command]:
    """As `parts_of`, for a write that has to fit into one transaction."""
    parts = parts_of(command)
    if len(parts) > 1:
        if (count := COMMANDS[command[0]].step_count(command)) > limits.ATOMIC_MAX:
            raise InvalidArgument(f"a write can name {limits.ATOMIC_MAX:,} members, not {count:,}: use several calls")
        if (size_bytes := sum(map(step_bytes, [*parts, (REPORT, command[1])]))) > limits.TRANSACTION_BYTES_MAX:
            raise _too_large(size_bytes)
    return parts


def total_of(code: int, results: list[int]) -> int:
    """Return the result of a write for those of its parts: the length of a list, or a number of members."""
    return results[-1] if code in (PUSH, APPEND) else sum(results)
