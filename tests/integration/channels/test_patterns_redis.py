"""Patterns match the same names as in a Redis server, if one is installed."""

import contextlib
import random
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from gimmal.wire.patterns import Patterns
from tests.integration.waiting import wait_until

REDIS = shutil.which("redis-server")
BYTES = b"ab-]^[\\*?.c\xc3\xa9\x00"


class Redis:
    """A connection to a Redis server, with pipelining."""

    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        wait_until(lambda: self._connects(path), "the Redis server accepts connections")
        self._file: BinaryIO = self._socket.makefile("rb")

    def _connects(self, path: Path) -> bool:
        with contextlib.suppress(OSError):
            self._socket.connect(str(path))
            return True
        return False

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def send(self, *words: bytes) -> None:
        parts = [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
        self._socket.sendall(b"*%d\r\n%b" % (len(words), b"".join(parts)))

    def receive(self) -> Any:
        line = self._file.readline()
        if line[:1] == b"$":
            return self._file.read(int(line[1:]) + 2)[:-2]
        return [self.receive() for _ in range(int(line[1:]))] if line[:1] == b"*" else line


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[Redis]:
    assert REDIS
    path = tmp_path / "redis"
    options = ["--port", "0", "--unixsocket", str(path), "--save", "", "--dir", str(tmp_path)]
    with subprocess.Popen([REDIS, *options], stdout=subprocess.DEVNULL) as server:
        try:
            connection = Redis(path)
            yield connection
            connection.close()
        finally:
            server.terminate()


@pytest.mark.slow
@pytest.mark.skipif(REDIS is None, reason="needs: apt-get install redis-server")
def test_random_patterns_match_as_in_redis(redis: Redis) -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    names = {bytes(rng.choices(BYTES, k=rng.randint(1, 6))) for _ in range(400)}
    redis.send(b"MSET", *[word for name in names for word in (name, b"")])
    assert redis.receive() == b"+OK\r\n"
    for _ in range(20):
        patterns: Patterns[bytes] = Patterns()
        for pattern in {bytes(rng.choices(BYTES, k=rng.randint(1, 9))) for _ in range(100)}:
            patterns.add(pattern, pattern)
            redis.send(b"KEYS", pattern)
        found = {name: set(patterns.matching(name)) for name in names}
        for pattern in patterns:
            assert {name for name in names if pattern in found[name]} == set(redis.receive()), pattern
