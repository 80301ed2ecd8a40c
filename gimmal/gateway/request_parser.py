"""Parses the requests of the Redis protocol.

A length is checked before the bytes that it announces are read. A request is an array, or an inline command: a line of
text. Any web page can send HTTP or TLS to a loopback address. Their first line ends the connection, so they execute
nothing.
"""

import re
from typing import Final

from gimmal.errors import RemoteProtocolError
from gimmal.gateway.resp import ARGUMENT_OVERHEAD_BYTES

_LINE_BYTES_MAX: Final = 64 * 1024

_ARRAY_START: Final = re.compile(rb"\*(\d{1,10})\r?\n")
_ARGUMENT_START: Final = re.compile(rb"\$(\d{1,10})\r?\n")
_TEXT: Final = re.compile(rb"[^\x00-\x08\x0a-\x1f]*")
# The start also counts: a line break that an attacker has put into a URL moves the version to a later line.
_HTTP: Final = re.compile(rb"^(GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) /| HTTP/[\d.]+$")
_INLINE_ARGUMENT: Final = re.compile(rb"""([^\s"']*+)(?:"((?:\\.|[^"])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|$)""")
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))")
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}

OVERSIZED: Final = [b"request"]
"""Stands for a request that was too large, and whose bytes were dropped."""


class RequestParser:
    """Divides the bytes that one connection has received into requests. It does no I/O.

    A request that is too large, but not larger than `skipped_bytes_max`, is dropped as it arrives. Clients read no
    error before they have sent all, so closing the connection would show them only a reset.
    """

    def __init__(self) -> None:
        self._data = bytearray()  # not parsed yet; it begins with a line
        self._arguments: list[bytes] = []  # of the array that has begun
        self._missing_count = 0  # of its arguments; 0 between requests
        self._size_bytes = 0  # what `_arguments` count towards the limit
        self._unskipped_bytes = 0  # of the argument that is being dropped
        self.skipped_bytes_max = 0

    def feed(self, data: bytes) -> None:
        """Add received bytes. To keep the memory bounded, do so only after `take` has returned None."""
        self._data += data

    def take(self, bytes_max: int) -> list[bytes] | None:
        """Remove and return the name and the arguments of the next request.

        The list is empty for an empty line. The result is None if the request has not arrived completely.

        Raises:
            RemoteProtocolError: the request is malformed or too large. Each further call raises that again.
        """
        while True:
            if self._unskipped_bytes:
                count = min(self._unskipped_bytes, len(self._data))
                del self._data[:count]
                self._unskipped_bytes -= count
                if self._unskipped_bytes:
                    return None
                if not self._missing_count:
                    return OVERSIZED
            request = self._parse(bytes_max)
            if not self._unskipped_bytes:
                return request

    def _parse(self, bytes_max: int) -> list[bytes] | None:
        """As `take`, but stop before an argument that has to be dropped."""
        data, arguments, at = self._data, self._arguments, 0
        try:
            while True:
                announced = (_ARGUMENT_START if self._missing_count else _ARRAY_START).match(data, at)
                if announced is None:
                    if not (end := self._end_of_other_line(at, bytes_max)):
                        return None
                    arguments += _inline_arguments(bytes(data[at:end]).rstrip(b"\r\n"), bytes_max)
                    at = end
                elif self._missing_count:
                    start, length = announced.end(), int(announced[1])
                    size_bytes, end = self._size_bytes + length + ARGUMENT_OVERHEAD_BYTES, start + length
                    if size_bytes > bytes_max:
                        if size_bytes > self.skipped_bytes_max:
                            raise _exceeds(bytes_max)
                        arguments.clear()
                        self._missing_count, self._size_bytes, at = self._missing_count - 1, size_bytes, start
                        self._unskipped_bytes = length + 2
                        return None
                    if not data.startswith(b"\r\n", end):
                        if len(data) < end + 2:
                            return None
                        raise RemoteProtocolError("a string is longer than announced")
                    arguments.append(bytes(data[start:end]))
                    self._missing_count, self._size_bytes, at = self._missing_count - 1, size_bytes, end + 2
                else:
                    self._missing_count, self._size_bytes, at = int(announced[1]), 0, announced.end()
                if not self._missing_count:
                    self._arguments = []
                    return arguments
        finally:
            del data[:at]

    def _end_of_other_line(self, at: int, bytes_max: int) -> int:
        """Return the end of a line that announces no length, so has to be an inline command; 0 if it is incomplete."""
        line_bytes_max = min(_LINE_BYTES_MAX, bytes_max)
        if not (end := self._data.find(b"\n", at, at + line_bytes_max) + 1):
            if len(self._data) - at >= line_bytes_max:
                raise RemoteProtocolError("a line is too long")
        elif self._missing_count or self._data.startswith(b"*", at):
            raise RemoteProtocolError(f"expected '{'$' if self._missing_count else '*'}' and a length")
        return end


def _exceeds(bytes_max: int) -> RemoteProtocolError:
    return RemoteProtocolError(f"the request exceeds {bytes_max:,} bytes")


def _inline_arguments(line: bytes, bytes_max: int) -> list[bytes]:
    """Split an inline command into arguments, with the quotes and escapes of Redis."""
    if not _TEXT.fullmatch(line):
        raise RemoteProtocolError("the request is neither an array nor text; use a Redis client without TLS")
    if _HTTP.search(line):
        raise RemoteProtocolError("the request looks like HTTP; use a Redis client, or put the arguments in quotes")
    size_bytes, line, arguments, position = len(line), line.strip(), [], 0
    while position < len(line):
        argument = _INLINE_ARGUMENT.match(line, position)
        if argument is None:
            raise RemoteProtocolError("unbalanced quotes in request")
        plain, in_double, in_single = argument.groups(b"")
        arguments.append(plain + _ESCAPE.sub(_unescaped, in_double) + in_single.replace(b"\\'", b"'"))
        position = argument.end()
        if size_bytes + len(arguments) * ARGUMENT_OVERHEAD_BYTES > bytes_max:
            raise _exceeds(bytes_max)
    return arguments


def _unescaped(escape: re.Match[bytes]) -> bytes:
    digits, character = escape.groups(b"")
    return bytes([int(digits, 16)]) if digits else _ESCAPED.get(character, character)
