"""Converts the payloads of messages that were only inspected, not consumed, to the Python type of a typed queue."""

from dataclasses import replace
from typing import Any, TypeVar

from gimmal.client.deliveries import Message, PeekedMessage
from gimmal.client.typed import ANY, value_type
from gimmal.client.values import unreadable
from gimmal.errors import GimmalError, TypeMismatch

_Read = TypeVar("_Read", Message, PeekedMessage)


def with_type(messages: list[_Read], annotation: Any, queue: object) -> list[_Read]:
    """Return the messages with objects of a type as their payloads.

    Raises:
        TypeMismatch: A payload does not fit. The error has `done` (id -> message) and `failed` (id -> error).
    """
    if annotation is ANY or annotation is None:
        return messages
    kind = value_type(annotation)
    done: dict[str, _Read] = {}
    failed: dict[str, GimmalError] = {}
    for message in messages:
        try:
            done[message.id] = replace(message, payload=kind.load(message.payload))
        except TypeMismatch as mismatch:
            failed[message.id] = unreadable(f"message {message.id} of queue {queue!r}", mismatch)
    for error in failed.values():
        error.done, error.failed = done, failed
        raise error
    return list(done.values())
