"""Fast validation of the large fields of incoming messages: lists of operations, log entries and published payloads.

These checks are written out, because nested shapes take several times as long. A message declares each as a
`gimmal.wire.schema.Check`, so a check may also raise an error for a malformed value.
"""

from typing import Any, Final

from gimmal.wire import limits
from gimmal.wire.commands import is_entry, is_request


def are_operations(operations: Any) -> bool:
    """Check the operations of a Request. This runs for every operation, so it is inlined."""
    if type(operations) is not tuple or len(operations) > limits.OPERATIONS_MAX:
        return False
    highest = limits.INTEGER_MAX
    for number, partition, epoch, session, low_watermark, command in operations:
        if not (
            type(number) is type(partition) is type(epoch) is type(session) is type(command[0]) is int
            and type(command) is tuple
            and 0 < number <= highest
            and 0 <= partition < highest
            and 0 <= epoch <= highest
            and 0 <= session <= highest
            and (0 <= low_watermark <= highest if type(low_watermark) is int else _is_long_low_watermark(low_watermark))
            and is_request(command)
        ):
            return False
    return True


def _is_long_low_watermark(low_watermark: Any) -> bool:
    """Check a low watermark with the numbers of operations that the client has given up."""
    return are_numbers(low_watermark) and 2 <= len(low_watermark) <= limits.SESSION_REPLIES_MAX


def are_numbers(numbers: Any) -> bool:
    """Check an array of integers from 0 to 2**63 - 1."""
    if type(numbers) is not tuple:
        return False
    for number in numbers:  # noqa: SIM110 - most arrays have one number or none
        if type(number) is not int or not 0 <= number <= limits.INTEGER_MAX:
            return False
    return True


def are_sections(sections: Any) -> bool:
    """Check the sections of an Append. This runs for every replicated entry, so it is inlined."""
    if type(sections) is not tuple or len(sections) > limits.SECTIONS_MAX:
        return False
    highest = limits.INTEGER_MAX
    for partition, epoch, prev, prev_epoch, commit, entries in sections:
        if not (
            type(partition) is type(epoch) is type(prev) is type(prev_epoch) is type(commit) is int
            and type(entries) is tuple
            and 0 <= partition <= highest
            and 0 <= prev_epoch <= epoch <= highest
            and 0 <= prev < highest
            and 0 <= commit <= highest
        ):
            return False
        lowest = prev_epoch
        for entry_epoch, now_ms, session, number, low_watermark, command in entries:
            if not (
                type(entry_epoch) is type(now_ms) is type(session) is type(number) is int
                and lowest <= entry_epoch <= epoch
                and 0 <= now_ms <= highest
                and 0 <= session <= highest
                and 0 <= number <= highest
                and (
                    0 <= low_watermark <= highest
                    if type(low_watermark) is int
                    else _is_long_low_watermark(low_watermark)
                )
                and type(command) is tuple
                and type(command[0]) is int
                and is_entry(command)
            ):
                return False
            lowest = entry_epoch
    return True


def is_logged(command: Any) -> bool:
    """Check a command that a log may have."""
    return type(command) is tuple and type(command[0]) is int and is_entry(command)


_BYTES: Final = {bytes}


def are_publications(groups: Any) -> bool:
    """Check (partition, epoch, channel, payloads) of published messages."""
    if type(groups) is not tuple:
        return False
    highest = limits.INTEGER_MAX
    for partition, epoch, channel, payloads in groups:
        if not (
            type(partition) is type(epoch) is int
            and 0 <= partition <= highest
            and 0 <= epoch <= highest
            and type(channel) is bytes
            and len(channel) <= limits.CHANNEL_BYTES_MAX
            and type(payloads) is tuple
            and {*map(type, payloads)} <= _BYTES
        ):
            return False
    return True
