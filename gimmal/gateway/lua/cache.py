"""The script cache for EVALSHA: the Lua scripts that Redis clients have loaded, by their SHA-1.

Each gateway has its own, in memory. That is enough, because clients load a script again after the error NOSCRIPT.
"""

from collections import OrderedDict
from hashlib import sha1
from typing import Final

_BYTES_MAX: Final = 64 * 2**20
_OVERHEAD_BYTES: Final = 256


class ScriptCache:
    """Up to 64 MiB of scripts; then those that were not used for the longest time are dropped."""

    def __init__(self) -> None:
        self._texts: OrderedDict[bytes, bytes] = OrderedDict()
        self._size_bytes = 0

    def add(self, text: bytes) -> bytes:
        """Keep a script, and return its SHA-1 in hexadecimal digits."""
        digest = sha1(text, usedforsecurity=False).hexdigest().encode()
        if self.get(digest) is None:
            self._texts[digest] = text
            self._size_bytes += len(text) + _OVERHEAD_BYTES
        while self._size_bytes > _BYTES_MAX:
            self._size_bytes -= len(self._texts.popitem(last=False)[1]) + _OVERHEAD_BYTES
        return digest

    def get(self, digest: bytes) -> bytes | None:
        """Return a script, or None."""
        if (text := self._texts.get(digest.lower())) is not None:
            self._texts.move_to_end(digest.lower())
        return text

    def clear(self) -> None:
        """Drop all scripts."""
        self._texts.clear()
        self._size_bytes = 0
