"""The table of all commands of the gateway. A test compares it with the one in `docs/how-to/integrations/redis.md`."""

import inspect
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from gimmal.gateway.connection import Connection
from gimmal.gateway.handlers import channels, collections, handshake, keys, lists, scripts, strings, topology
from gimmal.gateway.resp import Reply, ReplyError, shown

# Positions of the keys in a request: first, last, step.
_NONE: Final = 0, 0, 0
_FIRST: Final = 1, 1, 1
_FIRST_TWO: Final = 1, 2, 1
_ALL_BUT_LAST: Final = 1, -2, 1
_ALL: Final = 1, -1, 1
_PAIRS: Final = 1, -1, 2


class Command:
    """A handler, which receives the connection and the arguments. Its signature defines their number."""

    def __init__(self, handler: Callable[..., Awaitable[Reply]], key_positions: tuple[int, int, int] = _NONE) -> None:
        self._handler = handler
        self.key_positions = key_positions
        _, *parameters = inspect.signature(handler).parameters.values()
        parameters = [parameter for parameter in parameters if parameter.kind is not parameter.KEYWORD_ONLY]
        named = [parameter for parameter in parameters if parameter.kind is not parameter.VAR_POSITIONAL]
        required = sum(parameter.default is parameter.empty for parameter in named)
        self.argument_counts = range(required, len(named) + 1 if named == parameters else sys.maxsize)

    async def run(self, connection: Connection, arguments: list[bytes]) -> Reply:
        """Call the handler. It receives keys as the cluster has them, with the prefix of the database."""
        first, last, step = self.key_positions
        if first:
            positions = slice(first - 1, (last + 1 or None) if last < 0 else last, step)
            arguments = arguments.copy()
            arguments[positions] = map(connection.database.key_of, arguments[positions])
        return await self._handler(connection, *arguments)


async def _describe(connection: Connection) -> Reply:
    """Return the name, arity and key positions of each command. Clients of Redis Cluster route by them."""
    rows: list[Reply] = []
    for name, command in COMMANDS.items():
        if b" " not in name:
            counts = command.argument_counts
            arity = (1 + counts.start) * (1 if len(counts) == 1 else -1)
            rows.append([name.lower(), arity, [], *command.key_positions, [], [], [], []])
    return rows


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
    b"INCR": Command(partial(strings.incr, 1), _FIRST),
    b"DECR": Command(partial(strings.incr, -1), _FIRST),
    b"INCRBY": Command(partial(strings.incrby, 1), _FIRST),
    b"DECRBY": Command(partial(strings.incrby, -1), _FIRST),
    b"INCRBYFLOAT": Command(strings.incrbyfloat, _FIRST),
    b"HSET": Command(collections.hset, _FIRST),
    b"HMSET": Command(collections.hmset, _FIRST),
    b"HSETNX": Command(collections.hsetnx, _FIRST),
    b"HGET": Command(collections.hget, _FIRST),
    b"HEXISTS": Command(collections.hexists, _FIRST),
    b"HMGET": Command(collections.hmget, _FIRST),
    b"HGETALL": Command(collections.hgetall, _FIRST),
    b"HKEYS": Command(collections.hkeys, _FIRST),
    b"HVALS": Command(collections.hvals, _FIRST),
    b"HDEL": Command(collections.hdel, _FIRST),
    b"HLEN": Command(collections.hlen, _FIRST),
    b"HINCRBY": Command(collections.hincrby, _FIRST),
    b"SADD": Command(collections.sadd, _FIRST),
    b"SREM": Command(collections.srem, _FIRST),
    b"SISMEMBER": Command(collections.sismember, _FIRST),
    b"SMEMBERS": Command(collections.smembers, _FIRST),
    b"SCARD": Command(collections.scard, _FIRST),
    b"ZADD": Command(collections.zadd, _FIRST),
    b"ZINCRBY": Command(collections.zincrby, _FIRST),
    b"ZREM": Command(collections.zrem, _FIRST),
    b"ZSCORE": Command(collections.zscore, _FIRST),
    b"ZRANK": Command(collections.zrank, _FIRST),
    b"ZREVRANK": Command(partial(collections.zrank, desc=True), _FIRST),
    b"ZCARD": Command(collections.zcard, _FIRST),
    b"ZCOUNT": Command(collections.zcount, _FIRST),
    b"ZRANGE": Command(collections.zrange, _FIRST),
    b"ZREVRANGE": Command(partial(collections.zrange_with, (b"REV",)), _FIRST),
    b"ZRANGEBYSCORE": Command(partial(collections.zrange_with, (b"BYSCORE",)), _FIRST),
    b"ZREVRANGEBYSCORE": Command(partial(collections.zrange_with, (b"BYSCORE", b"REV")), _FIRST),
    b"ZREMRANGEBYSCORE": Command(collections.zremrangebyscore, _FIRST),
    b"ZREMRANGEBYRANK": Command(collections.zremrangebyrank, _FIRST),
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
    b"LLEN": Command(lists.llen, _FIRST),
    b"LRANGE": Command(lists.lrange, _FIRST),
    b"LINDEX": Command(lists.lindex, _FIRST),
    b"LPOS": Command(lists.lpos, _FIRST),
    b"LSET": Command(lists.lset, _FIRST),
    b"LINSERT": Command(lists.linsert, _FIRST),
    b"LREM": Command(lists.lrem, _FIRST),
    b"LTRIM": Command(lists.ltrim, _FIRST),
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
    b"TYPE": Command(keys.type_, _FIRST),
    b"SCAN": Command(keys.scan),
    b"KEYS": Command(keys.keys),
    b"DBSIZE": Command(keys.dbsize),
    b"FLUSHDB": Command(keys.flushdb),
    b"FLUSHALL": Command(keys.flushall),
    b"EVAL": Command(scripts.eval_),
    b"EVALSHA": Command(scripts.evalsha),
    b"SCRIPT LOAD": Command(scripts.load),
    b"SCRIPT EXISTS": Command(scripts.exists),
    b"PUBLISH": Command(channels.publish),
    b"SUBSCRIBE": Command(partial(channels.subscribe, channels.CHANNEL)),
    b"PSUBSCRIBE": Command(partial(channels.subscribe, channels.PATTERN)),
    b"UNSUBSCRIBE": Command(partial(channels.unsubscribe, channels.CHANNEL)),
    b"PUNSUBSCRIBE": Command(partial(channels.unsubscribe, channels.PATTERN)),
    b"AUTH": Command(handshake.auth),
    b"HELLO": Command(handshake.hello),
    b"INFO": Command(handshake.info),
    b"SELECT": Command(handshake.select),
    b"PING": Command(handshake.ping),
    b"ECHO": Command(handshake.echo),
    b"QUIT": Command(handshake.quit_),
    b"CLIENT ID": Command(handshake.client_id),
    b"CLIENT GETNAME": Command(handshake.get_name),
    b"CLIENT SETNAME": Command(handshake.set_name),
    b"CLIENT SETINFO": Command(handshake.set_info),
    b"CLUSTER SLOTS": Command(topology.slots),
    b"CLUSTER KEYSLOT": Command(topology.keyslot),
    b"CLUSTER INFO": Command(topology.info),
    b"COMMAND": Command(_describe),
}
BATCH_COMMANDS: Final = (b"MULTI", b"EXEC", b"DISCARD")
"""These have no handler: `dispatch` executes them."""

_WITH_SUBCOMMANDS: Final = (b"CLIENT", b"CLUSTER", b"COMMAND", b"SCRIPT")


def parse(words: list[bytes]) -> tuple[bytes, list[bytes]]:
    """Return the name and the arguments of a request. Raises ReplyError unless they fit a command."""
    length = 2 if words[0].upper() in _WITH_SUBCOMMANDS else 1
    name, arguments = b" ".join(words[:length]).upper(), words[length:]
    if name not in COMMANDS and name not in BATCH_COMMANDS:
        raise ReplyError(
            f"ERR unknown command '{shown(name)}': the gimmal gateway has strings, hashes, sets, sorted sets, lists "
            "and channels, but not all their commands; `gimmal redis --commands` lists its commands"
        )
    if len(arguments) not in (COMMANDS[name].argument_counts if name in COMMANDS else [0]):
        raise ReplyError(f"ERR wrong number of arguments for '{shown(name).lower()}' command")
    return name, arguments
