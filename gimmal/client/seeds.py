"""Reads the addresses of seeds: `host:port,host:port`, optionally as a URL `gimmal://...` with options."""

import re
from collections.abc import Iterable
from ipaddress import IPv6Address
from typing import Final
from urllib.parse import unquote

from gimmal.errors import InvalidArgument
from gimmal.security.key_pairs import hide_secrets

SCHEME: Final = "gimmal://"
_OPTIONS: Final = ("timeout", "network", "key")
_PORT: Final = 7700


def parse_seeds(seeds: str | Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in `"host:port,host:port"`, in a URL, or in an iterable of these.

    Raises:
        InvalidArgument: there is none, or one is not `host:port`. The error has the right form.
    """
    given = [seeds] if isinstance(seeds, str) or not isinstance(seeds, Iterable) else list(seeds)
    if not all(isinstance(text, str) for text in given):
        raise TypeError(f"seeds are str, such as '127.0.0.1:{_PORT}', not {seeds!r}")
    addresses = [address for text in given for address in _split(text.strip())]
    for address in addresses:
        if not _is_address(address):
            shown = re.sub(r"[^/@]*@", "***@", hide_secrets(address))  # it may have a password
            raise InvalidArgument(f"a seed is host:port, such as 127.0.0.1:{_PORT}, not {shown!r}{_advice(shown)}")
    if not addresses:
        raise InvalidArgument("no seeds: pass the client address of at least one node")
    return tuple(dict.fromkeys(addresses))


def options_in(seeds: str | Iterable[str]) -> dict[str, str]:
    """Return the options of a URL such as `gimmal://host:port/?timeout=2&key=FILE`, by name.

    Raises:
        InvalidArgument: an option is unknown or empty. The error does not repeat it: it may be a password.
    """
    texts = [text.strip() for text in ([seeds] if isinstance(seeds, str) else seeds)]
    queries = [text.partition("?")[2] for text in texts if text.startswith(SCHEME)]
    fields = [field.partition("=") for query in queries for field in query.split("&") if field]
    if not all(name in _OPTIONS and value for name, _, value in fields):
        raise InvalidArgument(f"the URL has an unknown or empty option: the options are {', '.join(_OPTIONS)}")
    return {name: unquote(value) for name, _, value in fields}


def _split(text: str) -> list[str]:
    if text.startswith(SCHEME):
        text = text.removeprefix(SCHEME).partition("?")[0].removesuffix("/")
    return [address.strip() for address in text.split(",")]


def _is_address(address: str) -> bool:
    """Return whether a text is `host:port`, with brackets around an IPv6 host."""
    host, _, port = address.rpartition(":")
    is_host = bool(host) and host.isprintable() and not re.search(r"[\s/@?#]", host)
    if is_host and (":" in host or host[0] == "["):
        is_host = host[0] == "[" and host[-1] == "]" and _is_ipv6(host[1:-1])
    return is_host and port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65_536


def _is_ipv6(host: str) -> bool:
    try:
        IPv6Address(host)
    except ValueError:
        return False
    return True


def _advice(address: str) -> str:
    """Return the right form of an address, if it can be guessed."""
    bare = re.sub(r"^\w+://", "", address)
    bare = re.sub(r"^.*@|[/?#].*$", "", bare).strip().rstrip(":")
    if bare.isdigit():
        bare = f"127.0.0.1:{bare}"
    host, _, port = bare.rpartition(":")
    for guess in (bare, re.sub(r"[\s;]+", ",", bare), f"[{host}]:{port}", f"[{bare}]:{_PORT}", f"{bare}:{_PORT}"):
        if all(map(_is_address, guess.split(","))):
            return f": use {guess}"
    return ""
