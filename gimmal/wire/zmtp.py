"""ZeroMQ's wire protocol for a DEALER without keys: ZMTP 3.1 with the NULL mechanism (https://rfc.zeromq.org/spec/37).

Each side sends a greeting of 64 bytes and the command READY. Then each frame has a flag byte, its size and its body.
Nodes send no commands after READY, except PONG.
"""

from collections import deque
from typing import Final

from gimmal.errors import RemoteProtocolError
from gimmal.wire import limits

_LONG: Final = 2  # the size has 8 bytes instead of 1
COMMAND: Final = 4
_IS_GREETING: Final = 256  # not on the wire: the greeting is read like the body of a frame

_MECHANISM: Final = b"NULL".ljust(20, b"\0")
_GREETING: Final = b"\xff" + bytes(8) + b"\x7f\3\1" + _MECHANISM + bytes(32)
_READY: Final = b"\5READY"
_SOCKET_TYPE: Final = b"\x0bSocket-Type\0\0\0\6"
HANDSHAKE: Final = _GREETING + b"\4\x1c" + _READY + _SOCKET_TYPE + b"DEALER"  # a command of 28 bytes
PING: Final = b"\4PING\0\0"  # without a time to live: an idle client sends no further ones


def header(size_bytes: int, flags: int = 0) -> bytes:
    """Return the bytes before the body of a frame."""
    return bytes((flags, size_bytes)) if size_bytes < 256 else bytes((flags | _LONG,)) + size_bytes.to_bytes(8, "big")


class FrameReader:
    """Splits the bytes from a ROUTER into frames. `is_ready` after the handshake; the current frame lacks `missing`."""

    def __init__(self) -> None:
        self.is_ready = False
        self.missing = len(_GREETING)
        self._flags = _IS_GREETING
        self._header = b""  # its beginning
        self._parts: list[bytes] = []

    def feed(self, data: bytes, frames: deque[bytes]) -> None:
        """Append the frames that `data` completes. Raises RemoteProtocolError for other peers and too long frames."""
        data, self._header, at = self._header + data, b"", 0
        while at < len(data):
            if not self.missing:
                self._flags = data[at]
                body_at = at + (9 if self._flags & _LONG else 2)
                if body_at > len(data):
                    self._header = data[at:]
                    return
                self.missing, at = int.from_bytes(data[at + 1 : body_at], "big"), body_at
                if self.missing > limits.MESSAGE_BYTES_MAX:
                    raise RemoteProtocolError(f"a frame of {self.missing} bytes exceeds {limits.MESSAGE_BYTES_MAX}")
            part = data[at : at + self.missing]
            at, self.missing = at + len(part), self.missing - len(part)
            self._parts.append(part)
            if not self.missing:
                body, self._parts = b"".join(self._parts), []
                if not self.is_ready:
                    self._on_handshake(body)
                elif not self._flags & COMMAND:
                    frames.append(body)

    def _on_handshake(self, body: bytes) -> None:
        if self._flags == _IS_GREETING:
            is_expected = body[0] == 0xFF and body[10] >= 3 and body[12:32] == _MECHANISM
        else:
            is_ready = bool(self._flags & COMMAND) and body.startswith(_READY)
            is_expected = self.is_ready = is_ready and _SOCKET_TYPE + b"ROUTER" in body
        if not is_expected:
            raise RemoteProtocolError("the peer is not a ZeroMQ ROUTER without keys")
