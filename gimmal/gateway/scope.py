"""The gateway's command table: maps each supported Redis command to its handler, and parses requests by it.

A test compares it with the table in `docs/reference/redis.md`.
"""

import inspect
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final

from gimmal.gateway.arguments import at_least
from gimmal.gateway.context import CommandContext, Request
from gimmal.gateway.handlers import (
    channels,
    combinations,
    handshake,
    hashes,
    keys,
    lists,
    members,
    scans,
    scripts,
    sets,
    sorted_sets,
    stream_groups,
    stream_info,
    streams,
    strings,
    topology,
)
from gimmal.gateway.outcomes import Outcome
from gimmal.gateway.request_parser import OVERSIZED
from gimmal.gateway.resp import REQUEST_BYTES_MAX, Reply, ReplyError, Unsupported, shown
from gimmal.store.collection import HASH, LIST, SET, SORTED_SET
from gimmal.wire import limits

# Positions of the keys in a request: first, last, step.
_NONE: Final = 0, 0, 0
_FIRST: Final = 1, 1, 1
_FIRST_TWO: Final = 1, 2, 1
_ALL_BUT_LAST: Final = 1, -2, 1
_ALL: Final = 1, -1, 1
_PAIRS: Final = 1, -1, 2


class Use(Enum):
    """Where a command may be used."""

    ANYWHERE = auto()
    NOT_IN_SCRIPTS = auto()
    PLAIN = auto()  # neither in MULTI nor in a script, because no transaction can hold its effect
    SCRIPT = auto()  # it runs a script, so it is a transaction also outside MULTI


class Command:
    """A handler, which receives the `CommandContext` and the arguments. Its signature defines their number."""

    def __init__(
        self,
        handler: Callable[..., Awaitable[Outcome]],
        key_positions: tuple[int, int, int] = _NONE,
        use: Use = Use.ANYWHERE,
    ) -> None:
        self._handler = handler
        self.key_positions = key_positions
        first, last, step = key_positions
        self.key_slice = slice(first - 1, (last + 1 or None) if last < 0 else last, step) if first else slice(0)
        self.use = use
        _, *parameters = inspect.signature(handler).parameters.values()
        parameters = [parameter for parameter in parameters if parameter.kind is not parameter.KEYWORD_ONLY]
        named = [parameter for parameter in parameters if parameter.kind is not parameter.VAR_POSITIONAL]
        required = sum(parameter.default is parameter.empty for parameter in named)
        self.argument_counts = range(required, len(named) + 1 if named == parameters else sys.maxsize)

    async def run(self, context: CommandContext, arguments: list[bytes]) -> Outcome:
        """Call the handler. It receives keys as the cluster has them, with the prefix of the database."""
        if names := arguments[self.key_slice]:
            arguments = arguments.copy()
            arguments[self.key_slice] = map((await context.database()).key_of, names)
        return await self._handler(context, *arguments)


@dataclass(frozen=True)
class Parsed:
    """A `Request` with the name of a command, and a number of arguments that fits it."""

    name: bytes
    arguments: list[bytes]

    @property
    def use(self) -> Use:
        """Where the command may be used."""
        return COMMANDS[self.name].use if self.name in COMMANDS else Use.PLAIN

    @property
    def keys(self) -> list[bytes]:
        """The names of those of its keys that have fixed positions."""
        return self.arguments[COMMANDS[self.name].key_slice]

    async def __call__(self, context: CommandContext) -> Outcome:
        """Run the handler."""
        return await COMMANDS[self.name].run(context, self.arguments)


def _of_script(argv: list[bytes]) -> Request:
    """Return the request for a command that a script sends."""

    async def run(context: CommandContext) -> Outcome:
        try:
            request = parse(argv)
        except Unsupported as error:
            raise Unsupported(f"ERR Unknown Redis command called from script: {error.message}") from None
        except ReplyError:
            raise ReplyError("ERR Wrong number of args calling Redis command from script") from None
        if request.use is not Use.ANYWHERE:  # Redis allows a few of these, such as FLUSHALL
            raise Unsupported("ERR This Redis command is not allowed from script")
        return await request(context)

    return run


async def _describe(context: CommandContext) -> Reply:
    """Return the name, arity, flags and key positions of each command. Clients of Redis Cluster route by them."""
    rows = [_row(name) for name in COMMANDS if b" " not in name]
    for parent in _WITH_SUBCOMMANDS:
        if parent not in COMMANDS:
            children = [_row(name) for name in COMMANDS if name.startswith(parent + b" ")]
            rows.append([parent.lower(), -2, [], *_NONE, [], [], [], children])
    return rows


def _row(name: bytes) -> Reply:
    command, depth = COMMANDS[name], name.count(b" ")
    arity = (1 + depth + command.argument_counts.start) * (1 if len(command.argument_counts) == 1 else -1)
    flags = ["movablekeys"] * (name in _KEY_COUNT_AT or name in _WITH_STREAMS) + ["pubsub"] * (name in _OF_CHANNELS)
    first, last, step = command.key_positions
    positions = [position + depth * (position > 0) for position in (first, last)]
    return [name.lower().replace(b" ", b"|"), arity, flags, *positions, step, [], [], [], []]


async def _keys_in(context: CommandContext, name: bytes, *arguments: bytes) -> Reply:
    """Return the keys of a request. Clients of Redis Cluster ask for those that have no fixed positions."""
    request = parse([name, *arguments])
    found = request.keys if request.name in COMMANDS else []
    if request.name in _KEY_COUNT_AT:
        count, *rest = arguments[_KEY_COUNT_AT[request.name] :]
        found += rest[: at_least(0, count, "numkeys")]
    elif request.name in _WITH_STREAMS:
        _, rest = streams.split_at_streams(arguments, is_of_group=request.name == b"XREADGROUP")
        found += rest[: len(rest) // 2]
    if not found:
        raise ReplyError("ERR The command has no key arguments")
    return found


COMMANDS: Final[dict[bytes, Command]] = {
    b"GET": Command(strings.get, _FIRST),
    b"SET": Command(strings.set_, _FIRST),
    b"SETNX": Command(strings.setnx, _FIRST),
    b"GETSET": Command(strings.getset, _FIRST),
    b"GETDEL": Command(strings.getdel, _FIRST),
    b"GETEX": Command(strings.getex, _FIRST),
    b"DELEX": Command(strings.delex, _FIRST),
    b"APPEND": Command(strings.append, _FIRST),
    b"STRLEN": Command(strings.strlen, _FIRST),
    b"GETRANGE": Command(strings.getrange, _FIRST),
    b"SUBSTR": Command(strings.getrange, _FIRST),
    b"SETEX": Command(partial(strings.setex, b"EX"), _FIRST),
    b"PSETEX": Command(partial(strings.setex, b"PX"), _FIRST),
    b"MGET": Command(strings.mget, _ALL),
    b"MSET": Command(strings.mset, _PAIRS),
    b"MSETNX": Command(strings.msetnx, _PAIRS),
    b"INCR": Command(partial(strings.incr, 1), _FIRST),
    b"DECR": Command(partial(strings.incr, -1), _FIRST),
    b"INCRBY": Command(partial(strings.incrby, 1), _FIRST),
    b"DECRBY": Command(partial(strings.incrby, -1), _FIRST),
    b"INCRBYFLOAT": Command(strings.incrbyfloat, _FIRST),
    b"HSET": Command(hashes.hset, _FIRST),
    b"HMSET": Command(hashes.hmset, _FIRST),
    b"HSETNX": Command(hashes.hsetnx, _FIRST),
    b"HGET": Command(hashes.hget, _FIRST),
    b"HEXISTS": Command(hashes.hexists, _FIRST),
    b"HMGET": Command(hashes.hmget, _FIRST),
    b"HGETALL": Command(hashes.hgetall, _FIRST),
    b"HKEYS": Command(hashes.hkeys, _FIRST),
    b"HVALS": Command(hashes.hvals, _FIRST),
    b"HDEL": Command(partial(members.remove, HASH), _FIRST),
    b"HLEN": Command(partial(members.count, HASH), _FIRST),
    b"HINCRBY": Command(hashes.hincrby, _FIRST),
    b"HINCRBYFLOAT": Command(hashes.hincrbyfloat, _FIRST),
    b"HSCAN": Command(partial(scans.scan_members, HASH), _FIRST),
    b"SADD": Command(sets.sadd, _FIRST),
    b"SREM": Command(partial(members.remove, SET), _FIRST),
    b"SISMEMBER": Command(sets.sismember, _FIRST),
    b"SMISMEMBER": Command(sets.smismember, _FIRST),
    b"SMEMBERS": Command(sets.smembers, _FIRST),
    b"SCARD": Command(partial(members.count, SET), _FIRST),
    b"SUNION": Command(partial(combinations.sets, set.union), _ALL),
    b"SINTER": Command(partial(combinations.sets, set.intersection), _ALL),
    b"SDIFF": Command(partial(combinations.sets, set.difference), _ALL),
    b"SUNIONSTORE": Command(partial(combinations.store_sets, set.union), _ALL),
    b"SINTERSTORE": Command(partial(combinations.store_sets, set.intersection), _ALL),
    b"SDIFFSTORE": Command(partial(combinations.store_sets, set.difference), _ALL),
    b"SINTERCARD": Command(partial(combinations.intercard, SET)),
    b"SPOP": Command(sets.spop, _FIRST),
    b"SRANDMEMBER": Command(sets.srandmember, _FIRST),
    b"SMOVE": Command(sets.smove, _FIRST_TWO),
    b"SSCAN": Command(partial(scans.scan_members, SET), _FIRST),
    b"ZADD": Command(sorted_sets.zadd, _FIRST),
    b"ZINCRBY": Command(sorted_sets.zincrby, _FIRST),
    b"ZREM": Command(partial(members.remove, SORTED_SET), _FIRST),
    b"ZSCORE": Command(sorted_sets.zscore, _FIRST),
    b"ZRANK": Command(sorted_sets.zrank, _FIRST),
    b"ZREVRANK": Command(partial(sorted_sets.zrank, desc=True), _FIRST),
    b"ZCARD": Command(partial(members.count, SORTED_SET), _FIRST),
    b"ZCOUNT": Command(sorted_sets.zcount, _FIRST),
    b"ZRANGE": Command(sorted_sets.zrange, _FIRST),
    b"ZREVRANGE": Command(partial(sorted_sets.zrange_with, (b"REV",)), _FIRST),
    b"ZRANGEBYSCORE": Command(partial(sorted_sets.zrange_with, (b"BYSCORE",)), _FIRST),
    b"ZREVRANGEBYSCORE": Command(partial(sorted_sets.zrange_with, (b"BYSCORE", b"REV")), _FIRST),
    b"ZREMRANGEBYSCORE": Command(sorted_sets.zremrangebyscore, _FIRST),
    b"ZREMRANGEBYRANK": Command(sorted_sets.zremrangebyrank, _FIRST),
    b"ZMSCORE": Command(sorted_sets.zmscore, _FIRST),
    b"ZPOPMIN": Command(partial(sorted_sets.zpop, desc=False), _FIRST),
    b"ZPOPMAX": Command(partial(sorted_sets.zpop, desc=True), _FIRST),
    b"BZPOPMIN": Command(partial(sorted_sets.bzpop, desc=False), _ALL_BUT_LAST),
    b"BZPOPMAX": Command(partial(sorted_sets.bzpop, desc=True), _ALL_BUT_LAST),
    b"ZMPOP": Command(sorted_sets.zmpop),
    b"BZMPOP": Command(sorted_sets.bzmpop),
    b"ZRANDMEMBER": Command(sorted_sets.zrandmember, _FIRST),
    b"ZRANGEBYLEX": Command(partial(sorted_sets.zrange_with, (b"BYLEX",)), _FIRST),
    b"ZREVRANGEBYLEX": Command(partial(sorted_sets.zrange_with, (b"BYLEX", b"REV")), _FIRST),
    b"ZLEXCOUNT": Command(sorted_sets.zlexcount, _FIRST),
    b"ZREMRANGEBYLEX": Command(sorted_sets.zremrangebylex, _FIRST),
    b"ZRANGESTORE": Command(sorted_sets.zrangestore, _FIRST_TWO),
    b"ZUNION": Command(partial(combinations.sorted_sets, set.union)),
    b"ZINTER": Command(partial(combinations.sorted_sets, set.intersection)),
    b"ZDIFF": Command(partial(combinations.sorted_sets, set.difference)),
    b"ZUNIONSTORE": Command(partial(combinations.store_sorted_sets, set.union), _FIRST),
    b"ZINTERSTORE": Command(partial(combinations.store_sorted_sets, set.intersection), _FIRST),
    b"ZDIFFSTORE": Command(partial(combinations.store_sorted_sets, set.difference), _FIRST),
    b"ZINTERCARD": Command(partial(combinations.intercard, SORTED_SET)),
    b"ZSCAN": Command(partial(scans.scan_members, SORTED_SET), _FIRST),
    b"LPUSH": Command(partial(lists.push, is_right=False), _FIRST),
    b"RPUSH": Command(partial(lists.push, is_right=True), _FIRST),
    b"LPUSHX": Command(partial(lists.push, is_right=False, xx=True), _FIRST),
    b"RPUSHX": Command(partial(lists.push, is_right=True, xx=True), _FIRST),
    b"LPOP": Command(partial(lists.pop, is_right=False), _FIRST),
    b"RPOP": Command(partial(lists.pop, is_right=True), _FIRST),
    b"BLPOP": Command(partial(lists.bpop, is_right=False), _ALL_BUT_LAST),
    b"BRPOP": Command(partial(lists.bpop, is_right=True), _ALL_BUT_LAST),
    b"LMPOP": Command(lists.lmpop),
    b"BLMPOP": Command(lists.blmpop),
    b"LMOVE": Command(lists.lmove, _FIRST_TWO),
    b"BLMOVE": Command(lists.blmove, _FIRST_TWO),
    b"RPOPLPUSH": Command(lists.rpoplpush, _FIRST_TWO),
    b"BRPOPLPUSH": Command(lists.brpoplpush, _FIRST_TWO),
    b"LLEN": Command(partial(members.count, LIST), _FIRST),
    b"LRANGE": Command(lists.lrange, _FIRST),
    b"LINDEX": Command(lists.lindex, _FIRST),
    b"LPOS": Command(lists.lpos, _FIRST),
    b"LSET": Command(lists.lset, _FIRST),
    b"LINSERT": Command(lists.linsert, _FIRST),
    b"LREM": Command(lists.lrem, _FIRST),
    b"LTRIM": Command(lists.ltrim, _FIRST),
    b"XADD": Command(streams.xadd, _FIRST),
    b"XTRIM": Command(streams.xtrim, _FIRST),
    b"XDEL": Command(streams.xdel, _FIRST),
    b"XLEN": Command(streams.xlen, _FIRST),
    b"XRANGE": Command(streams.xrange, _FIRST),
    b"XREVRANGE": Command(partial(streams.xrange, desc=True), _FIRST),
    b"XREAD": Command(streams.xread),
    b"XSETID": Command(streams.xsetid, _FIRST),
    b"XGROUP CREATE": Command(stream_groups.create, _FIRST),
    b"XGROUP SETID": Command(stream_groups.set_id, _FIRST),
    b"XGROUP DESTROY": Command(stream_groups.destroy, _FIRST),
    b"XGROUP CREATECONSUMER": Command(stream_groups.create_consumer, _FIRST),
    b"XGROUP DELCONSUMER": Command(stream_groups.delete_consumer, _FIRST),
    b"XREADGROUP": Command(stream_groups.xreadgroup),
    b"XACK": Command(stream_groups.xack, _FIRST),
    b"XCLAIM": Command(stream_groups.xclaim, _FIRST),
    b"XAUTOCLAIM": Command(stream_groups.xautoclaim, _FIRST),
    b"XPENDING": Command(stream_info.xpending, _FIRST),
    b"XINFO STREAM": Command(stream_info.stream, _FIRST),
    b"XINFO GROUPS": Command(stream_info.groups, _FIRST),
    b"XINFO CONSUMERS": Command(stream_info.consumers, _FIRST),
    b"EXPIRE": Command(partial(keys.expire, b"EX"), _FIRST),
    b"PEXPIRE": Command(partial(keys.expire, b"PX"), _FIRST),
    b"EXPIREAT": Command(partial(keys.expire, b"EXAT"), _FIRST),
    b"PEXPIREAT": Command(partial(keys.expire, b"PXAT"), _FIRST),
    b"TTL": Command(partial(keys.ttl, 1), _FIRST),
    b"PTTL": Command(partial(keys.ttl, 1000), _FIRST),
    b"PERSIST": Command(keys.persist, _FIRST),
    b"TIME": Command(keys.time_),
    b"DEL": Command(keys.delete, _ALL),
    b"UNLINK": Command(keys.delete, _ALL),
    b"EXISTS": Command(keys.exists, _ALL),
    b"TOUCH": Command(keys.exists, _ALL),
    b"RENAME": Command(keys.rename, _FIRST_TWO),
    b"RENAMENX": Command(partial(keys.rename, nx=True), _FIRST_TWO),
    b"COPY": Command(keys.copy, _FIRST),
    b"TYPE": Command(keys.type_, _FIRST),
    b"SCAN": Command(scans.scan),
    b"KEYS": Command(scans.keys),
    b"DBSIZE": Command(scans.dbsize),
    b"FLUSHDB": Command(scans.flushdb),
    b"FLUSHALL": Command(scans.flushall, use=Use.PLAIN),
    b"WATCH": Command(keys.watch, _ALL, Use.PLAIN),
    b"UNWATCH": Command(keys.unwatch, use=Use.NOT_IN_SCRIPTS),
    b"EVAL": Command(partial(scripts.eval_, _of_script), use=Use.SCRIPT),
    b"EVALSHA": Command(partial(scripts.evalsha, _of_script), use=Use.SCRIPT),
    b"EVAL_RO": Command(partial(scripts.eval_, _of_script, may_write=False), use=Use.SCRIPT),
    b"EVALSHA_RO": Command(partial(scripts.evalsha, _of_script, may_write=False), use=Use.SCRIPT),
    b"SCRIPT LOAD": Command(scripts.load, use=Use.NOT_IN_SCRIPTS),
    b"SCRIPT EXISTS": Command(scripts.exists, use=Use.NOT_IN_SCRIPTS),
    b"SCRIPT FLUSH": Command(scripts.flush, use=Use.NOT_IN_SCRIPTS),
    b"PUBLISH": Command(channels.publish),
    b"SUBSCRIBE": Command(partial(channels.subscribe, channels.CHANNEL), use=Use.PLAIN),
    b"PSUBSCRIBE": Command(partial(channels.subscribe, channels.PATTERN), use=Use.PLAIN),
    b"UNSUBSCRIBE": Command(partial(channels.unsubscribe, channels.CHANNEL), use=Use.PLAIN),
    b"PUNSUBSCRIBE": Command(partial(channels.unsubscribe, channels.PATTERN), use=Use.PLAIN),
    b"AUTH": Command(handshake.auth, use=Use.NOT_IN_SCRIPTS),
    b"HELLO": Command(handshake.hello, use=Use.PLAIN),
    b"INFO": Command(handshake.info),
    b"CONFIG GET": Command(handshake.config_get, use=Use.NOT_IN_SCRIPTS),
    b"SELECT": Command(handshake.select),
    b"GIMMAL LAYOUT": Command(handshake.layout, use=Use.PLAIN),
    b"PING": Command(handshake.ping),
    b"ECHO": Command(handshake.echo),
    b"QUIT": Command(handshake.quit_, use=Use.PLAIN),
    b"CLIENT ID": Command(handshake.client_id, use=Use.NOT_IN_SCRIPTS),
    b"CLIENT INFO": Command(handshake.client_info, use=Use.NOT_IN_SCRIPTS),
    b"CLIENT LIST": Command(handshake.client_list, use=Use.NOT_IN_SCRIPTS),
    b"CLIENT GETNAME": Command(handshake.get_name, use=Use.NOT_IN_SCRIPTS),
    b"CLIENT SETNAME": Command(handshake.set_name, use=Use.NOT_IN_SCRIPTS),
    b"CLIENT SETINFO": Command(handshake.set_info, use=Use.NOT_IN_SCRIPTS),
    b"CLUSTER SLOTS": Command(topology.slots),
    b"CLUSTER KEYSLOT": Command(topology.keyslot),
    b"CLUSTER INFO": Command(topology.info),
    b"COMMAND": Command(_describe),
    b"COMMAND GETKEYS": Command(_keys_in, use=Use.NOT_IN_SCRIPTS),
}
_KEY_COUNT_AT: Final = {
    **dict.fromkeys(b"LMPOP ZMPOP SINTERCARD ZINTERCARD ZUNION ZINTER ZDIFF".split(), 0),
    **dict.fromkeys(b"BLMPOP BZMPOP ZUNIONSTORE ZINTERSTORE ZDIFFSTORE EVAL EVALSHA EVAL_RO EVALSHA_RO".split(), 1),
}
"""The index of the argument that has the number of the keys after it."""

_WITH_STREAMS: Final = b"XREAD", b"XREADGROUP"
_OF_CHANNELS: Final = (b"PUBLISH", b"SUBSCRIBE", b"PSUBSCRIBE", b"UNSUBSCRIBE", b"PUNSUBSCRIBE")
BLOCK_COMMANDS: Final = (b"MULTI", b"EXEC", b"DISCARD")
"""These have no handler: `dispatch` executes them."""

_WITH_SUBCOMMANDS: Final = (b"CLIENT", b"CLUSTER", b"COMMAND", b"CONFIG", b"GIMMAL", b"SCRIPT", b"XGROUP", b"XINFO")
_OF_FUNCTIONS: Final = (b"FCALL", b"FCALL_RO", b"FUNCTION")


def parse(argv: list[bytes]) -> Parsed:
    """Return the request for a name and its arguments. Raises ReplyError unless they fit a command."""
    if argv is OVERSIZED:
        raise Unsupported(
            f"ERR cannot execute the request: it exceeds {REQUEST_BYTES_MAX >> 20} MiB; "
            f"a value can have up to {limits.VALUE_BYTES_MAX >> 20} MiB"
        )
    length = 2 if argv[0].upper() in _WITH_SUBCOMMANDS else 1
    name, arguments = b" ".join(argv[:length]).upper(), argv[length:]
    if name == b"CLIENT MAINT_NOTIFICATIONS":  # redis-py tries it on each connection, so it is not logged
        raise ReplyError("ERR unknown subcommand 'MAINT_NOTIFICATIONS'")
    if name not in COMMANDS and name not in BLOCK_COMMANDS:
        raise Unsupported(f"ERR unknown command '{shown(name)}': the gimmal gateway {_lack_of(name)}")
    if len(arguments) not in (COMMANDS[name].argument_counts if name in COMMANDS else [0]):
        raise ReplyError(f"ERR wrong number of arguments for '{shown(name).lower()}' command")
    return Parsed(name, arguments)


def _lack_of(name: bytes) -> str:
    if name in _OF_FUNCTIONS:
        return "has no functions; use EVAL"
    if name == b"MODULE" or b"." in name:
        return "has no modules"
    return "has only the commands that `gimmal redis --commands` lists"
