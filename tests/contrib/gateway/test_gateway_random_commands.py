"""Random commands on collections get the same replies from the gateway as from redis-server."""

import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from random import Random
from typing import Any, BinaryIO

import pytest

from gimmal.gateway.resp import encode
from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.integration.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs: apt-get install redis-server"),
]

# Each capital letter is an argument: a key, a member, a value, an integer, a score, an end, or options.
FORMS = (
    *("hset H M V", "hset H M V M V M V", "hmset H M V", "hsetnx H M V", "hincrby H M I", "hdel H M M", "hget H M"),
    *("hexists H M", "hmget H M M M", "hgetall H", "hkeys H", "hvals H", "hlen H"),
    *("sadd T M M M", "srem T M M", "sismember T M", "smembers T", "scard T"),
    *["zadd Z O S M S M S M S M"] * 6,
    *("zadd Z O incr S M", "zincrby Z S M", "zrem Z M M", "zscore Z M", "zrank Z M", "zrevrank Z M", "zcard Z"),
    *("zcount Z S S", "zrange Z I I W", "zrange Z I I rev W", "zrevrange Z I I W", "zrange Z S S byscore L W"),
    *("zrange Z S S byscore rev L", "zrangebyscore Z S S W L", "zrevrangebyscore Z S S L W"),
    *("zremrangebyscore Z S S", "zremrangebyrank Z I I", "type K", "exists K", "get K", "mget K K", "set K V nx"),
    *["lpush Q V V V", "rpush Q V V V", "linsert Q P V V"] * 3,
    *("lpushx Q V", "rpushx Q V V", "lpop Q", "rpop Q", "lpop Q N", "rpop Q N", "llen Q", "lrange Q I I", "lindex Q I"),
    *("lset Q I V", "lrem Q I V", "ltrim Q I I", "lpos Q V", "lpos Q V R C X", "lmove Q Q E E", "rpoplpush Q Q"),
    *("lmpop 2 Q Q E C", "blpop Q Q B", "brpop Q B", "blmove Q Q E E B", "brpoplpush Q Q B", "blmpop B 1 Q E C"),
)
RARE_FORMS = ("del K", "set K V", "incr K", "append K V", "getdel K", "expire K 900 nx", "persist K")
KEYS = "hash", "tags", "board", "other"
WORDS = {
    "K": KEYS,
    **{letter: (*KEYS, *[key] * 30) for letter, key in zip("HTZ", KEYS, strict=False)},
    "Q": (*KEYS, *["jobs", "{jobs}:beside", "done"] * 20),
    "P": ("before", "AFTER"),
    "E": ("left", "RIGHT"),
    "N": ("0", "1", "3", "2000", "-1"),
    "R": ("", "rank 2", "rank -1", "rank -2", "rank 0"),
    "C": ("", "count 0", "count 2", "count -1"),
    "X": ("", "maxlen 0", "maxlen 3"),
    "B": ("0.01", "0.01", "0.01", "-1", "soon"),
    "M": [f"m{number}" for number in range(25)] + ["ä"],
    "V": ("1", "-7", "007", "text", "9223372036854775807", "2.5"),
    "I": [str(number) for number in range(-12, 13)],
    "S": ("-inf", "+inf", "0", "1", "-1", "2.5", "0.1", "-3e10", "7", "1e300"),
    "O": ("", "", "", "nx", "xx", "gt", "lt ch", "xx gt ch", "ch", "nx gt"),
    "W": ("", "withscores"),
    "L": ("", "", "limit 1 3", "limit 2 -1", "limit 0 0", "limit -1 5"),
}


@pytest.fixture(scope="module")
def ports() -> Iterator[tuple[int, int]]:
    """Yield the ports of redis-server and of a gateway."""
    (port,) = free_ports(1)

    def is_listening() -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(is_listening, "redis-server listens")
            with LocalCluster(1, partitions=16) as cluster, gateway(cluster.seeds) as other:
                yield port, other
        finally:
            server.kill()


def read_reply(replies: BinaryIO) -> Any:
    """Return a reply with its RESP type. Errors keep only their code; versions of Redis print floats differently."""
    line = replies.readline().rstrip()
    marker, rest = line[:1], line[1:]
    if marker in b"*~%":
        return marker, None if rest == b"-1" else [
            read_reply(replies) for _ in range(int(rest) * (2 if marker == b"%" else 1))
        ]
    if marker == b"$" and int(rest) >= 0:
        rest = replies.read(int(rest) + 2)[:-2]
    if marker == b"," or (marker == b"$" and (b"." in rest or b"e+" in rest or b"0" * 10 in rest)):
        with suppress(ValueError):
            return marker, float(rest)
    return marker, rest.split()[0] if marker == b"-" else rest


def comparable(name: str, reply: Any) -> Any:
    """Return a reply without the order that Redis does not define."""
    marker, items = reply
    if name == "hgetall" and marker != b"-":
        return marker, dict(zip(items[::2], items[1::2], strict=True))
    return (marker, Counter(items)) if name in ("hkeys", "hvals", "smembers") and marker != b"-" else reply


@pytest.mark.timeout(900)
@pytest.mark.parametrize("protocol", [2, 3])
def test_random_commands_get_the_replies_of_redis(
    ports: tuple[int, int], protocol: int, full: bool, request: pytest.FixtureRequest, report: Callable[[str], None]
) -> None:
    seed, count = request.config.getoption("--fault-seed") or protocol, 50_000 if full else 2_000
    rng, refused = Random(seed), 0
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 60)) for port in ports]
        readers = [stack.enter_context(server.makefile("rb")) for server in servers]

        def replies_to(words: list[str]) -> list[Any]:
            for server in servers:
                server.sendall(encode([word.encode() for word in words], 2))
            return [comparable(words[0], read_reply(reader)) for reader in readers]

        replies_to(["hello", str(protocol)])
        replies_to(["flushall"])
        for number in range(count):
            form = rng.choice(RARE_FORMS if rng.random() < 0.005 else FORMS).split()
            words = " ".join(rng.choice(WORDS.get(word, [word])) for word in form).split()
            expected, found = replies_to(words)
            assert found == expected, f"command {number}, {' '.join(words)}; repeat with --fault-seed={seed}"
            refused += expected[0] == b"-"
            if expected[1] == b"WRONGTYPE" and rng.random() < 0.1:  # or the key would keep the wrong kind
                replies_to(["del", *words[1:3]])
    report(f"RESP{protocol}, seed {seed}: {count:,} commands with equal replies, {refused:,} of them errors")
