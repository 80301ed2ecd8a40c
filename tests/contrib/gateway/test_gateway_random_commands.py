"""Random commands get the same replies from the gateway as from Redis and from Valkey, and leave the same data.

They are sent alone, in a pipeline, in MULTI, in scripts, and in scripts inside MULTI.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from io import BufferedIOBase
from itertools import islice
from random import Random
from typing import Any, NamedTuple

import pytest

from gimmal.gateway.encoding import encode
from gimmal.gateway.scope import COMMANDS, Use
from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.random_commands import NAMES, OF_STREAMS, TTL_STEP_S, TYPE_BY_KEY, Commands
from tests.contrib.gateway.redis_process import NEEDS_REDIS, NEEDS_VALKEY, redis_server
from tests.contrib.gateway.talking import raw

SPREAD, IN_ONE = 1, 2
CHANGED_SINCE_7_0 = b"consumers", b"entries-read", b"lag"
"""Redis 7.0 creates a consumer only when that gets an entry, and miscounts after a trim. The gateway follows Valkey."""

# Each reply is in a table of its own, because a nil would end the table of all replies.
SCRIPT = """
redis.setresp(tonumber(ARGV[1]))
local replies = {}
for index, words in ipairs(cjson.decode(ARGV[2])) do replies[index] = {redis.pcall(unpack(words))} end
return replies
"""
# This ignores all replies but the last, and ends at the first error.
# On one line with `unpack`, a reply would count as used.
IGNORING_SCRIPT = """
local commands = cjson.decode(ARGV[1])
for index = 1, #commands - 1 do
    redis.call(
        unpack(commands[index]))
end
return {{redis.pcall(unpack(commands[#commands]))}}
"""
READS = {
    b"string": "get {}",
    b"hash": "hgetall {}",
    b"set": "smembers {}",
    b"zset": "zrange {} 0 -1 withscores",
    b"list": "lrange {} 0 -1",
    b"stream": "xinfo stream {} full count 0",
}


class Reply(NamedTuple):
    """A reply with the byte that marks its type in RESP."""

    marker: bytes
    value: Any

    def __repr__(self) -> str:
        return f"{self.marker.decode()}{self.value!r}"


def read_reply(replies: BufferedIOBase) -> Reply:
    """Return the next reply. An error keeps only its code."""
    line = replies.readline().rstrip()
    assert line, "the server has closed the connection"
    marker, rest = line[:1], line[1:]
    if rest == b"-1" and marker in b"*$":
        return Reply(marker, None)
    if marker in b"*~%":
        return Reply(marker, tuple(read_reply(replies) for _ in range(int(rest) * (2 if marker == b"%" else 1))))
    if marker == b"$":
        return Reply(marker, replies.read(int(rest) + 2)[:-2])
    return Reply(marker, rest.split()[0] if marker == b"-" else rest)


def with_floats(reply: Reply) -> Reply:
    """Return a reply with its scores as numbers, because versions of Redis print different numbers of digits."""
    if isinstance(reply.value, tuple):
        return Reply(reply.marker, tuple(map(with_floats, reply.value)))
    if reply.marker in b"$," and reply.value and (b"." in reply.value or b"e+" in reply.value):
        with suppress(ValueError):
            return Reply(reply.marker, float(reply.value))
    return reply


def in_steps(milliseconds: Reply) -> int:
    return round(int(milliseconds.value) / 1000 / TTL_STEP_S)


def info_of(reply: Reply, left_out: tuple[bytes, ...]) -> Any:
    """Return a reply of XINFO without the internals of Redis, and with coarse times."""
    marker, items = reply
    if not isinstance(items, tuple):
        is_time = marker == b":" and int(items) > 10**12
        return in_steps(Reply(marker, time.time() * 1000 - int(items))) if is_time else reply
    if not {b"name", b"length"} & {name.value for name in items[::2]}:
        return marker, [info_of(item, left_out) for item in items]
    fields = {name.value: value for name, value in zip(items[::2], items[1::2], strict=True)}
    fields |= {name: Reply(b"$", fields[name].value == b"-1") for name in (b"idle", b"inactive") if name in fields}
    kept = [name for name in fields if name not in left_out and not name.startswith(b"radix")]
    return marker, {name: info_of(fields[name], left_out) for name in kept}


def comparable(words: list[str], reply: Reply, is_old: bool) -> Any:
    """Return the reply to a command without what Redis does not define, such as the order of a set."""
    name = words[0]
    marker, value = with_floats(reply) if name.startswith(("z", "bz")) else reply
    if marker == b"-" or value is None:
        return reply
    if name in ("smembers", "sscan", "sinter") and words[1] == "numbers" and marker != b"~":
        return reply
    match name:
        case "xinfo":
            return None if is_old and words[1] == "consumers" else info_of(reply, CHANGED_SINCE_7_0 * is_old)
        case "xgroup" if is_old and words[1] == "createconsumer":
            return marker
        case "xpending" if len(words) > 3:
            return [(*row.value[:2], in_steps(row.value[2]), row.value[3]) for row in value]
        case "hgetall":
            return marker, Counter(zip(value[::2], value[1::2], strict=True))
        case (
            "hkeys"
            | "hvals"
            | "smembers"
            | "sunion"
            | "sinter"
            | "sdiff"
            | "keys"
            | "spop"
            | "srandmember"
            | "zrandmember"
        ):
            return marker, Counter(value)
        case "scan" | "sscan" | "hscan":
            return value[0], comparable(["hgetall" if name == "hscan" else "keys"], value[1], is_old)
        case "xread" | "xreadgroup" if marker == b"%" or (
            value and value[0].marker == b"$"
        ):  # a map that has been a table of Lua
            return comparable(["hgetall"], reply, is_old)
        case "ttl" | "pttl" if int(value) >= 0:
            return marker, round(int(value) / TTL_STEP_S / (1000 if name == "pttl" else 1))
    return Reply(marker, value)


class Server:
    """A connection to Redis or to the gateway. Each way to send commands returns one comparable reply for each."""

    def __init__(self, stack: ExitStack, port: int, is_old: bool) -> None:
        self.comparable = partial(comparable, is_old=is_old)
        self._socket = stack.enter_context(raw(port))
        self._replies = stack.enter_context(self._socket.makefile("rb"))

    def send(self, *commands: list[str]) -> list[Reply]:
        self._socket.sendall(b"".join(encode([word.encode() for word in words], 2) for words in commands))
        return [read_reply(self._replies) for _ in commands]

    def alone(self, commands: list[list[str]]) -> list[Any]:
        return [self.comparable(words, *self.send(words)) for words in commands]

    def in_pipeline(self, commands: list[list[str]]) -> list[Any]:
        return [self.comparable(words, reply) for words, reply in zip(commands, self.send(*commands), strict=True)]

    def in_multi(self, commands: list[list[str]]) -> list[Any]:
        replies = self._block(commands)
        return [self.comparable(words, reply) for words, reply in zip(commands, replies, strict=True)]

    def in_script(self, commands: list[list[str]]) -> list[Any]:
        return self._of_script(commands, *self.send(_script(commands, 2)))

    def in_script_with_resp3(self, commands: list[list[str]]) -> list[Any]:
        """Lua has a set as the keys of a table, so even one of integers loses its order."""
        unordered = [[words[0], ""] if words[1:2] == ["numbers"] else words for words in commands]
        return self._of_script(unordered, *self.send(_script(commands, 3)))

    def in_script_that_ignores_replies(self, commands: list[list[str]]) -> list[Any]:
        (reply,) = self.send(["eval", IGNORING_SCRIPT, "0", json.dumps(commands)])
        return ([reply] if reply.marker == b"-" else self._of_script(commands[-1:], reply)) * len(commands)

    def in_script_in_multi(self, commands: list[list[str]]) -> list[Any]:
        """Send the first command before the script, so that the script starts with a write that is not settled."""
        first, *others = commands
        reply, of_script = self._block([first, _script(others, 2)])
        return [self.comparable(first, reply), *self._of_script(others, of_script)]

    def _of_script(self, commands: list[list[str]], reply: Reply) -> list[Any]:
        assert reply.marker == b"*", (commands, reply)
        tables = zip(commands, reply.value, strict=True)
        return [self.comparable(words, *table.value) if table.value else None for words, table in tables]

    def _block(self, commands: list[list[str]]) -> tuple[Reply, ...]:
        *_, executed = self.send(["multi"], *commands, ["exec"])
        assert executed.marker == b"*", (commands, executed)
        replies: tuple[Reply, ...] = executed.value
        return replies

    def data(self) -> dict[str, tuple[str, list[Any]]]:
        """Return the type, the contents and the time to live of each key."""
        (names,) = self.send(["keys", "*"])
        keys = [name.value.decode() for name in names.value]
        kinds = [kind.value for kind in self.send(*[["type", key] for key in keys])]
        return {
            key: (kind.decode(), self.alone([READS[kind].format(key).split(), ["ttl", key]]))
            for key, kind in zip(keys, kinds, strict=True)
        }


def _script(commands: list[list[str]], protocol: int) -> list[str]:
    return ["eval", SCRIPT, "0", str(protocol), json.dumps(commands)]


WAYS: list[Callable[[Server, list[list[str]]], list[Any]]] = [
    *[Server.alone, Server.in_pipeline, Server.in_multi] * 3,
    *(Server.in_script, Server.in_script, Server.in_script_with_resp3, Server.in_script_in_multi),
    *[Server.in_script_that_ignores_replies] * 2,
]


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with LocalCluster(1, partitions=16) as cluster, gateway(cluster.seeds, f"--spread={SPREAD}") as port:
        yield port


PURE_READS = "get", "hget", "hgetall", "smembers", "zrange", "zrank", "lrange", "llen", "exists", "type", "xrange"


def reads_of(source, names, count):
    drawn = iter(lambda: source.draw(may_block=False), None)
    return list(islice((words for words in drawn if words[0] in names), count))


def test_each_data_command_is_drawn() -> None:
    names = {name.decode().lower() for name, command in COMMANDS.items() if command.use is Use.ANYWHERE}
    without_data = {"command", "echo", "info", "ping", "publish", "select", "time"}
    newer_than_redis_7 = {"delex"}
    assert {
        name.partition(" ")[0] for name in names if name.partition(" ")[0] != "cluster"
    } - without_data - newer_than_redis_7 == NAMES


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("protocol", [2, 3], ids=["RESP2", "RESP3"])
@pytest.mark.parametrize("database", [SPREAD, IN_ONE], ids=["spread", "one partition"])
@pytest.mark.parametrize("area", ["all", "streams"])
@pytest.mark.parametrize("peer", [pytest.param("redis", marks=NEEDS_REDIS), pytest.param("valkey", marks=NEEDS_VALKEY)])
def test_random_commands_get_the_replies_of_redis(port, peer, area, database, protocol, *, request, report):
    seed = request.config.getoption("--fault-seed") or 0
    rng = Random(f"{seed} {peer} {database} {protocol}")
    source, counts, differences = Commands(rng, OF_STREAMS) if area == "streams" else Commands(rng), Counter(), []
    with ExitStack() as stack:
        its_port = stack.enter_context(redis_server(program=f"{peer}-server"))
        is_old = b"redis_version:7.0." in Server(stack, its_port, False).send(["info", "server"])[0].value
        redis, ours = servers = [Server(stack, one, is_old) for one in (its_port, port)]
        for server in servers:
            server.send(["hello", str(protocol)], ["select", str(database)], ["flushdb"])
        for _ in range(100 if request.config.getoption("--full") else 3 if area == "streams" else 5):
            for _ in range(50):
                way = rng.choice(WAYS)
                may_block = "script" not in way.__name__  # Redis 7.0 refuses it there; the gateway tries once
                commands = [source.draw(may_block=may_block) for _ in range(rng.randint(1, 7))]
                if way is Server.in_pipeline and area == "all" and rng.random() < 0.5:
                    commands = reads_of(source, rng.choice([("get",), PURE_READS]), rng.randint(2, 40))
                counts[way.__name__.replace("_", " ")] += len(commands)
                for words, expected, found in zip(commands, way(redis, commands), way(ours, commands), strict=True):
                    if found != expected:
                        differences.append(f"{words} {way.__name__}: {found} instead of {expected}; among {commands}")
            data = redis.data()
            assert ours.data() == data, "\n".join([*differences, f"repeat with --fault-seed={seed}"])
            # Otherwise more and more commands would only get WRONGTYPE.
            misplaced = [["del", key] for key, (kind, _) in data.items() if kind != TYPE_BY_KEY[key]]
            for server in servers:
                server.send(*misplaced)
    assert not differences, "\n".join([*differences[:40], f"repeat with --fault-seed={seed}"])
    report(f"{request.node.callspec.id}, seed {seed}: {counts.total():,} commands with equal replies: {dict(counts)}")
