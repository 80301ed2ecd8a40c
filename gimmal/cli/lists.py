"""The `gimmal` subcommands for lists, such as `lpush` and `lrange`. They are named as in Redis."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from gimmal.cli.app import (
    DEFAULT_SEEDS,
    DONE,
    FAILED,
    Json,
    Seeds,
    Timeout,
    collection_app,
    print_json,
    print_problem,
)
from gimmal.cli.collections import NewTtl, print_result
from gimmal.cli.keys import TIMEOUT_S, Key, TakesNegativeNumbers, connected, given, value_of, with_client

if TYPE_CHECKING:
    from gimmal.client.sync.client import Client


Item = Annotated[str, typer.Argument(metavar="ITEM")]
Items = Annotated[list[str], typer.Argument(metavar="ITEM")]
Index = Annotated[int, typer.Argument(metavar="INDEX")]
First = Annotated[int, typer.Argument(metavar="FIRST")]
Last = Annotated[int, typer.Argument(metavar="LAST")]
Wait = Annotated[float, typer.Option(min=0.0, metavar="SECONDS", help="Wait up to this long for an item.")]


def _print_first(key: str, name: str, found: list[Any], otherwise: str, *, as_json: bool) -> int:
    """Print the first result, or that there is none. Return the exit status."""
    if as_json:
        print_json({"key": given(key), "found": bool(found)} | ({name: found[0]} if found else {}))
    elif found:
        print_result(key, name, found[0], as_json=False)
    else:
        print_problem(f"list {key!r} {otherwise}")
    return DONE if found else FAILED


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def lpush(client: "Client", key: Key, items: Items, *, ttl: NewTtl = None, as_json: Json = False) -> None:
    """Add items at the left end of a list and print its length.

    An ITEM is stored as by `gimmal set`.
    """
    print_result(key, "length", client.lpush(given(key), *map(value_of, items), ttl=ttl), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def rpush(client: "Client", key: Key, items: Items, *, ttl: NewTtl = None, as_json: Json = False) -> None:
    """Add items at the right end of a list and print its length.

    An ITEM is stored as by `gimmal set`.
    """
    print_result(key, "length", client.rpush(given(key), *map(value_of, items), ttl=ttl), as_json=as_json)


@collection_app.command()
@with_client
def lpop(client: "Client", key: Key, *, wait: Wait = 0.0, as_json: Json = False) -> int:
    """Remove the first item of a list and print it.

    Exits with status 1 if the list is empty.
    """
    found = (client.blpop(given(key), wait) or ())[1:] if wait else client.lpop(given(key), 1)
    return _print_first(key, "item", list(found or ()), "is empty", as_json=as_json)


@collection_app.command()
@with_client
def rpop(client: "Client", key: Key, *, wait: Wait = 0.0, as_json: Json = False) -> int:
    """Remove the last item of a list and print it.

    Exits with status 1 if the list is empty.
    """
    found = (client.brpop(given(key), wait) or ())[1:] if wait else client.rpop(given(key), 1)
    return _print_first(key, "item", list(found or ()), "is empty", as_json=as_json)


@collection_app.command()
def lmove(
    source: Annotated[str, typer.Argument(metavar="SOURCE")],
    destination: Annotated[str, typer.Argument(metavar="DESTINATION")],
    *,
    from_right: Annotated[bool, typer.Option("--from-right", help="Take the last item of SOURCE.")] = False,
    to_left: Annotated[bool, typer.Option("--to-left", help="Add it at the left end of DESTINATION.")] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Move the first item of a list to the right end of another and print it.

    Exits with status 1 if SOURCE is empty.
    """
    from gimmal.client import pops  # noqa: PLC0415 - see gimmal.cli

    with connected(seeds, timeout) as client:  # the result of `client.lmove` would hide an item that is None
        ends = "RIGHT" if from_right else "LEFT", "LEFT" if to_left else "RIGHT"
        move = pops.mover(client._commands, pops.decoder(client._values), given(destination), *ends)
        found = client._run_pages(move(given(source)), timeout)
    return _print_first(source, "item", found, "is empty", as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def lrange(client: "Client", key: Key, first: First = 0, last: Last = -1, *, as_json: Json = False) -> None:
    """Print the items of a list, or those with indexes from FIRST to LAST.

    Index 0 is the first item and -1 the last.
    """
    items = client.lrange(given(key), first, last)
    for result in [items] if as_json else items:
        print_result(key, "items", result, as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def lindex(client: "Client", key: Key, index: Index, *, as_json: Json = False) -> int:
    """Print the item at an index.

    Exits with status 1 if the list has no such index.
    """
    found = client.lrange(given(key), index, index)
    return _print_first(key, "item", found, f"has no index {index}", as_json=as_json)


@collection_app.command()
@with_client
def llen(client: "Client", key: Key, *, as_json: Json = False) -> None:
    """Print the number of items of a list."""
    print_result(key, "length", client.llen(given(key)), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def lpos(client: "Client", key: Key, item: Item, *, as_json: Json = False) -> int:
    """Print the index of the first equal item.

    Exits with status 1 if there is no such item.
    """
    found = client.lpos(given(key), value_of(item), count=1)
    return _print_first(key, "index", found, f"does not have {item!r}", as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def lset(client: "Client", key: Key, index: Index, item: Item, *, as_json: Json = False) -> None:
    """Replace the item at an index."""
    client.lset(given(key), index, value_of(item))
    if as_json:
        print_json({"key": given(key), "index": index})


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def linsert(
    client: "Client",
    key: Key,
    pivot: Annotated[str, typer.Argument(metavar="PIVOT")],
    item: Item,
    *,
    after: Annotated[bool, typer.Option("--after", help="Add the item after PIVOT.")] = False,
    as_json: Json = False,
) -> int:
    """Add an item before the first one that equals PIVOT and print the length.

    Exits with status 1 if there is no such item.
    """
    length = client.linsert(given(key), "AFTER" if after else "BEFORE", value_of(pivot), value_of(item))
    return _print_first(key, "length", [length] if length > 0 else [], f"does not have {pivot!r}", as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def lrem(
    client: "Client",
    key: Key,
    count: Annotated[int, typer.Argument(metavar="COUNT")],
    item: Item,
    *,
    as_json: Json = False,
) -> None:
    """Remove the first COUNT equal items and print how many there were.

    A negative COUNT removes the last ones, and 0 removes all.
    """
    print_result(key, "removed", client.lrem(given(key), count, value_of(item)), as_json=as_json)


@collection_app.command(cls=TakesNegativeNumbers)
@with_client
def ltrim(client: "Client", key: Key, first: First, last: Last, *, as_json: Json = False) -> None:
    """Keep only the items with indexes from FIRST to LAST and print the length."""
    client.ltrim(given(key), first, last)
    print_result(key, "length", client.llen(given(key)), as_json=as_json)
