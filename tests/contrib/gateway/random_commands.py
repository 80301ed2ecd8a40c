"""Draws random data commands on a few keys, with both valid and invalid arguments.

No reply may depend on the clock or on the internals of Redis. So there is no `XADD` with `*`, `~` trims all or nothing,
times to live and idle times differ by hours, and the amounts of `INCRBYFLOAT` are exact in binary.
"""

import re
import time
from random import Random

TTL_STEP_S = 10_000
"""Each time to live is a multiple of this."""

TYPE_BY_KEY = {
    **dict.fromkeys(("text", "{text}:beside", "count", "price"), "string"),
    "hash": "hash",
    "tags": "set",
    "labels": "set",
    "numbers": "set",
    "board": "zset",
    "due": "zset",
    "words": "zset",
    **dict.fromkeys(("jobs", "{jobs}:beside", "done"), "list"),
    **dict.fromkeys(("events", "log"), "stream"),
}
"""The type that each key has most of the time."""

# A word in capitals stands for an argument, which `_CHOICES` or `Commands` defines.
OF_STREAMS = (
    *["xadd STREAM NEW NAME VALUE", "xadd STREAM NEW NAME VALUE NAME VALUE"] * 5,
    *("xadd STREAM nomkstream NEW NAME VALUE", "xadd STREAM TRIM NEW NAME VALUE", "xtrim STREAM TRIM", "xlen STREAM"),
    *("xdel STREAM ID ID", "xrange STREAM FROM TO COUNT", "xrevrange STREAM TO FROM COUNT", "xtrim STREAM ROUGHLY"),
    *("xread COUNT streams STREAM ID", "xread COUNT streams events log ID $", "xread BLOCK streams STREAM ID"),
    *["xgroup create STREAM GROUP AFTER MKSTREAM READ", "xreadgroup group GROUP WHO COUNT NOACK streams STREAM >"] * 3,
    *("xgroup setid STREAM GROUP AFTER READ", "xgroup destroy STREAM GROUP", "xsetid STREAM NOW-5 ADDED DELETED"),
    *("xgroup createconsumer STREAM GROUP WHO", "xgroup delconsumer STREAM GROUP WHO", "xack STREAM GROUP ID ID ID"),
    *("xreadgroup group GROUP WHO COUNT streams STREAM ID", "xreadgroup COUNT group GROUP WHO streams events log 0 >"),
    *("xreadgroup BLOCK group GROUP WHO streams STREAM >", "xpending STREAM GROUP", "xinfo groups STREAM"),
    *("xpending STREAM GROUP IDLE FROM TO SOME", "xpending STREAM GROUP IDLE - + SOME WHO", "xinfo stream STREAM FULL"),
    *("xinfo consumers STREAM GROUP", "xautoclaim STREAM GROUP WHO MIN_IDLE FROM COUNT JUSTID"),
    *["xclaim STREAM GROUP WHO MIN_IDLE ID ID ID DELIVERY FORCE JUSTID"] * 3,
)
_COMMON = (
    *dict.fromkeys(OF_STREAMS),
    *("set STR VALUE CONDITION GET EXPIRY", "setnx STR VALUE", "getset STR VALUE", "mset STR VALUE STR VALUE"),
    *("setex STR SECONDS VALUE", "psetex STR MILLIS VALUE", "get STR", "mget STR KEY KEY", "getdel STR", "strlen STR"),
    *("getex STR VALID_EXPIRY", "getex STR persist", "getrange STR INDEX INDEX", "substr STR INDEX INDEX"),
    *("append STR VALUE", "incr STR", "decr STR", "incrby STR AMOUNT", "decrby STR AMOUNT"),
    *("incrbyfloat price FRACTION", "set price FRACTION", "hincrbyfloat HASH price FRACTION"),
    *("hset HASH NAME VALUE", "hset HASH NAME VALUE NAME VALUE NAME VALUE", "hmset HASH NAME VALUE"),
    *("hsetnx HASH NAME VALUE", "hincrby HASH NAME AMOUNT", "hset HASH price FRACTION", "hdel HASH NAME NAME"),
    *("hget HASH NAME", "hexists HASH NAME", "hmget HASH NAME NAME NAME", "hgetall HASH", "hkeys HASH", "hvals HASH"),
    *("hlen HASH", "hscan HASH 0 MATCH count 1000", "sscan SET 0 MATCH count 1000", "zscan ZSET 0 MATCH count 1000"),
    *["sadd SET NAME NAME NAME", "srem SET NAME NAME NAME"] * 2,
    *("sadd numbers INDEX INDEX INDEX", "srem numbers INDEX", "smembers numbers", "sscan numbers 0 count 1000"),
    *("sinter numbers numbers", "zunion 3 ZSET ZSET ZSET withscores", "zrange ZSET INDEX INDEX LIMIT"),
    *("sismember SET NAME", "smismember SET NAME NAME", "smembers SET", "scard SET"),
    *("sunion SET SET", "sinter SET SET", "sdiff SET SET", "sinter SET", "sdiff SET SET KEY"),
    *("sunionstore SET SET SET", "sinterstore SET SET SET", "sdiffstore SET SET SET", "sintercard 2 SET SET AT_MOST"),
    *("smove SET SET NAME", "spop SET 2000", "srandmember SET 2000", "zrandmember ZSET 2000"),
    *("zunion 2 ZSET SET WEIGHTS SCORES", "zinter 2 ZSET ZSET WEIGHTS SCORES", "zdiff 2 ZSET ZSET SCORES"),
    *("zunionstore ZSET 2 ZSET ZSET WEIGHTS", "zinterstore ZSET 2 ZSET SET WEIGHTS", "zdiffstore ZSET 2 ZSET SET"),
    *("zintercard 2 ZSET ZSET AT_MOST", "zrangestore ZSET ZSET INDEX INDEX", "msetnx STR VALUE STR VALUE"),
    *("zmpop 2 ZSET ZSET min COUNT", "bzmpop WAIT 1 ZSET max COUNT", "zadd words 3 NAME 3 NAME 3 NAME 3 NAME"),
    *("zrangebylex words LEX LEX LIMIT", "zrevrangebylex words LEX LEX", "zrange words LEX LEX bylex SCORES"),
    *("zlexcount words LEX LEX", "zremrangebylex words LEX LEX", "copy KEY KEY", "copy ZSET ZSET replace"),
    *["zadd ZSET ZADD SCORE NAME SCORE NAME SCORE NAME SCORE NAME"] * 8,
    *("zadd ZSET ZADD incr SCORE NAME", "zincrby ZSET SCORE NAME", "zrem ZSET NAME NAME", "zcard ZSET"),
    *("zscore ZSET NAME", "zmscore ZSET NAME NAME", "zrank ZSET NAME", "zrevrank ZSET NAME", "zcount ZSET BOUND BOUND"),
    *("zrange ZSET INDEX INDEX SCORES", "zrange ZSET INDEX INDEX rev SCORES", "zrevrange ZSET INDEX INDEX SCORES"),
    *("zrange ZSET BOUND BOUND byscore LIMIT SCORES", "zrange ZSET BOUND BOUND byscore rev LIMIT"),
    *("zrangebyscore ZSET BOUND BOUND SCORES LIMIT", "zrevrangebyscore ZSET BOUND BOUND LIMIT SCORES"),
    *("zremrangebyscore ZSET BOUND BOUND", "zremrangebyrank ZSET INDEX INDEX"),
    *("zpopmin ZSET NUMBER", "zpopmax ZSET NUMBER", "bzpopmin ZSET ZSET WAIT", "bzpopmax ZSET WAIT"),
    *["lpush LIST VALUE VALUE VALUE", "rpush LIST VALUE VALUE VALUE", "linsert LIST SIDE VALUE VALUE"] * 3,
    *("lpushx LIST VALUE", "rpushx LIST VALUE VALUE", "lpop LIST NUMBER", "rpop LIST NUMBER", "llen LIST"),
    *("lrange LIST INDEX INDEX", "lindex LIST INDEX", "lset LIST NEAR VALUE", "lrem LIST INDEX VALUE"),
    *("ltrim LIST INDEX INDEX", "lpos LIST VALUE", "lpos LIST VALUE RANK COUNT MAXLEN", "lmove LIST LIST END END"),
    *("rpoplpush LIST LIST", "lmpop 2 LIST LIST END COUNT", "blpop LIST LIST WAIT", "brpop LIST WAIT"),
    *("blmove LIST LIST END END WAIT", "brpoplpush LIST LIST WAIT", "blmpop WAIT 1 LIST END COUNT"),
    *["xadd STREAM NEW NAME VALUE", "xadd STREAM NEW NAME VALUE NAME VALUE"] * 2,
    *("expire KEY SECONDS IF", "pexpire KEY MILLIS IF", "expireat KEY AT IF", "pexpireat KEY AT_MILLIS IF"),
    *("ttl KEY", "pttl KEY", "persist KEY", "type KEY", "exists KEY KEY", "touch KEY KEY"),
    *("keys PATTERN", "scan 0 MATCH count 1000 TYPE", "dbsize", "rename LIST LIST", "renamenx KEY KEY"),
)
_RARE = (*["del KEY KEY", "unlink KEY", "rename KEY KEY", "set KEY VALUE", "expire KEY -1"] * 4, "flushdb")
_BLOCKING = re.compile(r"b.*|xread(group)? BLOCK.*")
NAMES = {form.split()[0] for form in (*_COMMON, *_RARE)}

# INCRBYFLOAT rounds very long numbers differently, ranges of names need equal scores, and only integers have an order.
_KEYS = [key for key in TYPE_BY_KEY if key not in ("price", "words", "numbers")]
_SCORES = ("-inf", "+inf", "0", "1", "-1", "2.5", "0.1", "-3e10", "7", "1e300")
_TYPES = {"STR": "string", "HASH": "hash", "SET": "set", "ZSET": "zset", "LIST": "list", "STREAM": "stream"}

# A choice may have several words, or none.
_CHOICES: dict[str, tuple[str, ...]] = {
    "KEY": tuple(_KEYS),
    **{word: (*_KEYS, *[key for key in _KEYS if TYPE_BY_KEY[key] == kind] * 100) for word, kind in _TYPES.items()},
    "NAME": (*[f"m{number}" for number in range(15)], "ä", "12", "EMPTY"),
    "VALUE": ("1", "1", "-7", "007", "text", "9223372036854775807", "2.5", "EMPTY"),
    "AMOUNT": ("1", "5", "-3", "0", "9223372036854775807", "-9223372036854775808", "1.5"),
    "FRACTION": ("0.5", "-2.5", "3", "1e2", "some"),
    "INDEX": (*map(str, range(-12, 13)), "0", "-1", "9223372036854775807", "-9223372036854775807"),
    "NEAR": tuple(map(str, range(-12, 13))),  # Valkey cuts the index of LSET to 32 bits
    "NUMBER": ("", "", "", "0", "1", "3", "2000", "-1"),
    "SCORE": (*_SCORES * 8, "nan", "1e400"),
    "BOUND": (*_SCORES, "EMPTY", "(", "1e400", "(SCORE", "(SCORE", "(SCORE", "(SCORE", "(SCORE"),
    "LEX": ("-", "+", "[NAME", "[NAME", "(NAME", "(NAME", "m1"),
    "WEIGHTS": ("", "weights 2 0.5", "aggregate min", "weights 1 3 aggregate Max", "weights 1"),
    "AT_MOST": ("", "limit 0", "limit 2"),
    "ZADD": ("", "", "", "nx", "xx", "gt", "lt ch", "xx gt ch", "ch", "nx gt"),
    "SCORES": ("", "withscores"),
    "LIMIT": ("", "", "limit 1 3", "limit 2 -1", "limit 0 0", "limit -1 5"),
    "CONDITION": ("", "", "", "nx", "xx", "nx xx"),
    "GET": ("", "get"),
    "VALID_EXPIRY": ("", "", "keepttl", "ex SECONDS", "px MILLIS", "exat AT", "pxat AT_MILLIS"),
    "EXPIRY": (*["VALID_EXPIRY"] * 7, "ex 0"),  # for GETEX of a missing key, Redis 7.0 ignores it, and Valkey does not
    "IF": ("", "", "nx", "xx", "gt", "lt", "xx lt", "nx gt"),
    "SIDE": ("before", "After"),
    "END": ("left", "Right"),
    "RANK": ("", "rank 2", "rank -1", "rank -2", "rank 0"),
    "COUNT": ("", "", "count 0", "count 2", "count -1"),
    "MAXLEN": ("", "maxlen 0", "maxlen 3"),
    "WAIT": ("0.01", "0.01", "0.01", "0.01", "-1", "soon"),
    "BLOCK": ("block 10", "block 10", "block -1"),
    "PATTERN": ("*", "m1*", "*[s2]", "?[^1]*", "{*"),
    "MATCH": ("", "match PATTERN"),
    "TYPE": ("", "type list", "type Stream", "type string"),
    "TRIM": ("maxlen 0", "maxlen 3", "maxlen = 8", "maxlen -1", "minid ID", "minid = ID", "maxlen 2 limit 1"),
    "NEW": (*["NOW-*"] * 4, "NOW-0", "NOW-1", "NOW", "ID", "0-0", "0-*"),
    "ID": ("THEN", "THEN-0", "THEN-0", "THEN-1", "THEN-2", "0", "THEN-x"),
    "FROM": ("-", "-", "ID", "(ID", "+"),
    "TO": ("+", "+", "ID", "(ID", "-"),
    "ROUGHLY": (
        "maxlen ~ 0",
        "maxlen ~ 0 limit 0",
        "maxlen ~ 0 limit 5000",
        "maxlen ~ 5000",
        "minid ~ 0",
    ),
    "GROUP": (*["workers"] * 6, "audit", "audit", "EMPTY"),
    "WHO": ("ada", "ada", "bob", "bo", "EMPTY"),
    "AFTER": ("0", "0", "$", "ID", "-"),
    "MKSTREAM": ("", "mkstream"),
    "READ": ("", "", "", "", "entriesread 0", "entriesread -1", "entriesread -2"),
    "ADDED": ("", "entriesadded 5000", "entriesadded 0", "entriesadded -1"),
    "DELETED": ("", "", "maxdeletedid ID"),
    "NOACK": ("", "", "", "noack"),
    "FULL": ("", "full", "full count 2", "full count 0", "count 2"),
    "SOME": ("10", "10", "2", "0", "-1"),
    "IDLE": ("", "idle MIN_IDLE"),
    "MIN_IDLE": ("0", "0", "-5", "5000000", "5000000", "25000000"),
    "DELIVERY": ("", "", "idle 10000000", "idle 30000000 retrycount 7", "time AT_MILLIS", "time 0", "lastid ID"),
    "FORCE": ("", "force"),
    "JUSTID": ("", "justid"),
}


class Commands:
    """A source of commands."""

    def __init__(self, rng: Random, forms: tuple[str, ...] = _COMMON) -> None:
        self._forms = forms
        self._rng = rng
        self._stream_time = 10  # it rises, because streams accept only rising ids

    def draw(self, *, may_block: bool) -> list[str]:
        """Return the words of a command."""
        forms = _RARE if self._rng.random() < 0.02 else self._forms
        form = self._rng.choice([form for form in forms if may_block or not _BLOCKING.fullmatch(form)])
        return ["" if word == "EMPTY" else word for word in self._expanded(form).split()]

    def _expanded(self, form: str) -> str:
        return re.sub(r"\b[A-Z_]{2,}\b", lambda found: self._argument(found[0]), form)

    def _argument(self, word: str) -> str:
        if word in _CHOICES:
            return self._expanded(self._rng.choice(_CHOICES[word]))
        if word == "NOW":
            self._stream_time += self._rng.random() < 0.3
            return str(self._stream_time)
        if word == "THEN":
            return str(self._stream_time - self._rng.randrange(6))
        if word == "EMPTY":
            return word
        seconds = self._rng.randrange(1, 300_000) * TTL_STEP_S + (int(time.time()) if word.startswith("AT") else 0)
        return str({"SECONDS": 1, "AT": 1, "MILLIS": 1000, "AT_MILLIS": 1000}[word] * seconds)
