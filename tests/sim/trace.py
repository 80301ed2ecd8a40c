"""Trace of a schedule: its last events as text, and a digest of all events.

The digest covers each delivered message, byte for byte, and each event of the world, with its time. Equal digests prove
that a schedule is deterministic. Schedules run without a trace; a seed that fails is replayed with one.
"""

import dataclasses
from collections import deque
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from gimmal.wire.codec import encode
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import BLANK, PeerMessage
from tests.sim.cluster.client import FromClient

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.sim.cluster.network import Machine

_MESSAGES_KEPT: Final = 30
_EVENTS_KEPT: Final = 50
_TEXT_MAX: Final = 220
_HEADER_FIELDS: Final = len(BLANK)


class Trace:
    """Records the events of a schedule. `show`, if given, is called with each line."""

    def __init__(self, show: "Callable[[str], None] | None" = None) -> None:
        self._messages: deque[tuple[float, Machine, Machine, Message]] = deque(maxlen=_MESSAGES_KEPT)
        self._events: deque[str] = deque(maxlen=_EVENTS_KEPT)
        self._digest = blake2b(digest_size=16)
        self._show = show

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()

    def tail(self) -> str:
        """Return the last events and the last messages."""
        messages = [_line_of(*delivered) for delivered in self._messages]
        return "\n".join(["the last events:", *self._events, "", "the last messages:", *messages])

    def delivered(self, time: float, source: "Machine", target: "Machine", item: object) -> None:
        if type(item) is FromClient:
            item = item.message
        if isinstance(item, Message):
            self._digest.update(b"%s%s%s" % (time.hex().encode(), target.address.encode(), encode(item)))
            self._messages.append((time, source, target, item))  # formatted only when printed
            if self._show is not None:
                self._show(_line_of(*self._messages[-1]))
        else:
            self.happened(time, f"{source.name} > {target.name}  {item}")

    def happened(self, time: float, text: str) -> None:
        self._digest.update(f"{time.hex()} {text}".encode())
        self._events.append(_line(time, text))
        if self._show is not None:
            self._show(self._events[-1])


def _line(time: float, text: str) -> str:
    return f"{time:10.4f}  {text}"


def _line_of(time: float, source: "Machine", target: "Machine", message: Message) -> str:
    return _line(time, f"{source.name} > {target.name}  {_described(message)}")


def _described(message: Message) -> str:
    names = [field.name for field in dataclasses.fields(message)]
    fields = ", ".join(
        f"{name}={getattr(message, name)!r}"
        for name in names[_HEADER_FIELDS - (not isinstance(message, PeerMessage)) :]
    )
    header = f"inc {message.source}>{message.destination}, table {message.table_version}"
    text = f"{type(message).__name__}({fields})"
    return f"{text if len(text) <= _TEXT_MAX else text[:_TEXT_MAX] + '...'} [{header}]"
