"""The `gimmal` subcommands for hashes, sets and sorted sets, and `gimmal type`. Most are named as in Redis."""

import math
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from gimmal.cli.app import (
    DEFAULT_SEEDS,
    DONE,
    FAILED,
    Json,
    Seeds,
    Timeout,
    app,
    collection_app,
    print_json,
    print_problem,
    print_value,
)
from gimmal.cli.keys import TIMEOUT_S, Key, TakesNegativeNumbers, connected, given, value_of, with_client
from gimmal.errors import InvalidArgument

if TYPE_CHECKING:
    from gimmal.client.sync.client import Client

_ABSENT: Final = object()

Field = Annotated[str, typer.Argument(metavar="FIELD")]
Member = Annotated[str, typer.Argument(metavar="MEMBER")]
Members = Annotated[list[str], typer.Argument(metavar="MEMBER")]
First = Annotated[str, typer.Argument(metavar="FIRST")]
Last = Annotated[str, typer.Argument(metavar="LAST")]
NewTtl = Annotated[
    float | None, typer.Option("--ttl", metavar="SECONDS", help="If this creates the key, expire it after this time.")
]
Desc = Annotated[bool, typer.Option("--desc", help="Begin with the highest score.")]
ByScore = Annotated[
    bool, typer.Option("--by-score", help="FIRST and LAST are the lowest and the highest score, such as -inf or 2.5.")
]


def print_result(key: str, name: str, result: Any, *, as_json: bool) -> None:
    """Print the result of a command on a key. In JSON, it is the field `name`."""
    if as_json:
        print_json({"key": given(key), name: result})
    else:
        print_value(result)


def _print_found(key: str, member: str, name: str, result: Any, *, as_json: bool) -> int:
    """Print the result for a member, or that it is `_ABSENT`. Return the exit status."""
    if as_json:
        print_json({"key": given(key), "found": result is not _ABSENT} | ({} if result is _ABSENT else {name: result}))
    elif result is _ABSENT:
        print_problem(f"key {key!r} does not have {member!r}")
    else:
        print_value(result)
    return FAILED if result is _ABSENT else DONE


def _print_pairs(key: str, name: str, pairs: list[tuple[Any, Any]], *, as_json: bool) -> None:
    if as_json:
        print_json({"key": given(key), name: pairs})
        return
    for member, value in pairs:
        print_value(value, f"{member if isinstance(member, str) else member.decode(errors='backslashreplace')}  ")


def _pairs(words: list[str], usage: str) -> list[tuple[str, str]]:
    if len(words) % 2:
        raise InvalidArgument(f"expected pairs of {usage}, but {words[-1]!r} is alone")
    return list(zip(words[::2], words[1::2], strict=True))


def _score(word: str) -> float:
    try:
        return float(word)
    except ValueError:
        raise InvalidArgument(f"a score must be a number, not {word!r}") from None


def _rank(word: str) -> int:
    try:
        return int(word)
    except ValueError:
        raise InvalidArgument(f"a rank must be an integer, not {word!r}; for scores, use --by-score") from None


@app.command("type")
@with_client
def type_(client: "Client", key: Key, *, as_json: Json = False) -> None:
    """Print what a key holds: hash, set, zset, list, string (any plain value), or none (no such key)."""
    print_result(key, "type", client.type(given(key)), as_json=as_json)


# -- hashes -----------------------------------------------------------------------------------------------------


@collection_app.command(cls=TakesNegativeNumbers)
def hset(
    key: Key,
    words: Annotated[list[str], typer.Argument(metavar="FIELD VALUE")],
    *,
    nx: Annotated[bool, typer.Option("--nx", help="Set only fields that do not exist.")] = False,
    ttl: NewTtl = None,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> None:
    """Set fields of a hash and print how many are new.

    A VALUE is stored as by `gimmal set`.
    """
    mapping = {given(field): value_of(value) for field, value in _pairs(words, "FIELD VALUE")}
    with connected(seeds, timeout) as client:
        print_result(key, "added", client.hset(given(key), mapping=mapping, nx=nx, ttl=ttl), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def hget(client: "Client", key: Key, field: Field, *, as_json: Json = False) -> int:
    """Print the value of a field.

    Exits with status 1 if the field does not exist.
    """
    return _print_found(key, field, "value", client.hget(given(key), given(field), _ABSENT), as_json=as_json)


@collection_app.command()
@with_client
def hgetall(client: "Client", key: Key, *, as_json: Json = False) -> None:
    """Print each field of a hash with its value."""
    _print_pairs(key, "fields", list(client.hgetall(given(key)).items()), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def hdel(
    client: "Client", key: Key, fields: Annotated[list[str], typer.Argument(metavar="FIELD")], *, as_json: Json = False
) -> None:
    """Remove fields of a hash and print how many existed."""
    print_result(key, "removed", client.hdel(given(key), *map(given, fields)), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def hincrby(
    client: "Client",
    key: Key,
    field: Field,
    amount: Annotated[int, typer.Argument(metavar="AMOUNT")] = 1,
    *,
    ttl: NewTtl = None,
    as_json: Json = False,
) -> None:
    """Add AMOUNT to the integer in a field and print the new value."""
    print_result(key, "value", client.hincrby(given(key), given(field), amount, ttl=ttl), as_json=as_json)


@collection_app.command()
@with_client
def hlen(client: "Client", key: Key, *, as_json: Json = False) -> None:
    """Print the number of fields of a hash."""
    print_result(key, "count", client.hlen(given(key)), as_json=as_json)


# -- sets -------------------------------------------------------------------------------------------------------


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def sadd(client: "Client", key: Key, members: Members, *, ttl: NewTtl = None, as_json: Json = False) -> None:
    """Add members to a set and print how many are new."""
    print_result(key, "added", client.sadd(given(key), *map(given, members), ttl=ttl), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def srem(client: "Client", key: Key, members: Members, *, as_json: Json = False) -> None:
    """Remove members of a set and print how many existed."""
    print_result(key, "removed", client.srem(given(key), *map(given, members)), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def sismember(client: "Client", key: Key, member: Member, *, as_json: Json = False) -> int:
    """Print whether a set has a member.

    Exits with status 1 if it does not.
    """
    is_member = client.sismember(given(key), given(member))
    print_result(key, "found", is_member, as_json=as_json)
    return DONE if is_member else FAILED


@collection_app.command()
@with_client
def smembers(client: "Client", key: Key, *, as_json: Json = False) -> None:
    """Print the members of a set, sorted."""
    from gimmal.client.collections.writes import encode_member  # noqa: PLC0415 - see gimmal.cli

    members = sorted(client.smembers(given(key)), key=encode_member)
    for result in [members] if as_json else members:
        print_result(key, "members", result, as_json=as_json)


@collection_app.command()
@with_client
def scard(client: "Client", key: Key, *, as_json: Json = False) -> None:
    """Print the number of members of a set."""
    print_result(key, "count", client.scard(given(key)), as_json=as_json)


# -- sorted sets ------------------------------------------------------------------------------------------------


@collection_app.command(cls=TakesNegativeNumbers)
def zadd(
    key: Key,
    words: Annotated[list[str], typer.Argument(metavar="SCORE MEMBER")],
    *,
    nx: Annotated[bool, typer.Option("--nx", help="Only add new members.")] = False,
    xx: Annotated[bool, typer.Option("--xx", help="Only change existing members.")] = False,
    ttl: NewTtl = None,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> None:
    """Set scores in a sorted set and print the number of new members."""
    mapping = {given(member): _score(score) for score, member in _pairs(words, "SCORE MEMBER")}
    with connected(seeds, timeout) as client:
        print_result(key, "added", client.zadd(given(key), mapping, nx=nx, xx=xx, ttl=ttl), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zincrby(
    client: "Client",
    key: Key,
    amount: Annotated[float, typer.Argument(metavar="AMOUNT")],
    member: Member,
    *,
    ttl: NewTtl = None,
    as_json: Json = False,
) -> None:
    """Add AMOUNT to the score of a member and print the new score."""
    score = client.zincrby(given(key), amount, given(member), ttl=ttl)
    print_result(key, "score", score if as_json else str(score), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zrem(client: "Client", key: Key, members: Members, *, as_json: Json = False) -> None:
    """Remove members of a sorted set and print how many existed."""
    print_result(key, "removed", client.zrem(given(key), *map(given, members)), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zscore(client: "Client", key: Key, member: Member, *, as_json: Json = False) -> int:
    """Print the score of a member.

    Exits with status 1 if the member does not exist.
    """
    score = client.zscore(given(key), given(member))
    result = _ABSENT if score is None else score if as_json else str(score)
    return _print_found(key, member, "score", result, as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zrank(client: "Client", key: Key, member: Member, *, desc: Desc = False, as_json: Json = False) -> int:
    """Print the rank of a member; the first has 0.

    Exits with status 1 if the member does not exist.
    """
    rank = client.zrank(given(key), given(member), desc=desc)
    return _print_found(key, member, "rank", _ABSENT if rank is None else rank, as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zcount(
    client: "Client",
    key: Key,
    low: Annotated[float, typer.Argument(metavar="MIN")] = -math.inf,
    high: Annotated[float, typer.Argument(metavar="MAX")] = math.inf,
    *,
    as_json: Json = False,
) -> None:
    """Print the number of members of a sorted set, or of those with scores from MIN to MAX."""
    print_result(key, "count", client.zcount(given(key), low, high), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zrange(
    client: "Client",
    key: Key,
    first: First,
    last: Last,
    *,
    by_score: ByScore = False,
    desc: Desc = False,
    as_json: Json = False,
) -> None:
    """Print the members with ranks from FIRST to LAST, with their scores.

    Rank 0 is the first member and -1 the last.
    """
    if by_score:
        found = client.zrangebyscore(given(key), _score(first), _score(last), desc=desc, withscores=True)
    else:
        found = client.zrange(given(key), _rank(first), _rank(last), desc=desc, withscores=True)
    _print_pairs(key, "members", found if as_json else [(one, str(score)) for one, score in found], as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def zremrange(
    client: "Client", key: Key, first: First, last: Last, *, by_score: ByScore = False, as_json: Json = False
) -> None:
    """Remove the members with ranks from FIRST to LAST and print how many there were."""
    if by_score:
        removed = client.zremrangebyscore(given(key), _score(first), _score(last))
    else:
        removed = client.zremrangebyrank(given(key), _rank(first), _rank(last))
    print_result(key, "removed", removed, as_json=as_json)
