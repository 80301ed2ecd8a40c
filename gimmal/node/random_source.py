"""Unpredictable random numbers without a system call for each. Every reply needs one for its receipt."""

import os
from random import SystemRandom
from typing import Final

_WORD_BITS: Final = 64
_BUFFER_BYTES: Final = 4_096


class BufferedRandom(SystemRandom):
    """A `SystemRandom` that reads ahead. Only one thread may use it, and the process must not fork."""

    def __init__(self) -> None:
        super().__init__()
        self._words: list[int] = []

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""
        if not 0 <= k <= _WORD_BITS:
            return super().getrandbits(k)
        if not self._words:
            self._words = memoryview(os.urandom(_BUFFER_BYTES)).cast("Q").tolist()
        return self._words.pop() >> (_WORD_BITS - k)
