"""Parses the values of a node's settings. A parser raises ValueError with the values that it accepts."""

import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

from gimmal.hashing import WEIGHT_MAX
from gimmal.system.user_input import bare
from gimmal.timing.units import in_seconds
from gimmal.wire import limits

Networks: TypeAlias = tuple[tuple[str, tuple[str, str]], ...]
"""The name of each network, with the node's addresses for clients and for subscribers in it."""

REPLICAS_MAX: Final = 5
"""The largest replication factor."""
DEFAULT_NETWORK: Final = "default"
NAME_MAX: Final = 63
CLIENT_PORT: Final = 7700
PORT_OFFSETS: Final = {"client": 0, "peer": 1, "pubsub": 2}
"""The ports of a node, counted from the one in `listen` or `advertise`."""
_HOST_AND_PORT: Final = re.compile(r"(?P<host>[\w.-]+|\*|\[[\w:.%-]+\])(:(?P<port>[0-9]{1,5}))?", re.ASCII)
WILDCARDS: Final = ("0.0.0.0", "*", "[::]")  # noqa: S104 - the node refuses them
_BOOLEANS: Final = {
    "true": True,
    "yes": True,
    "on": True,
    "1": True,
    "false": False,
    "no": False,
    "off": False,
    "0": False,
}
_UNITS: Final = {"": 1, "k": 1024, "m": 1024**2, "g": 1024**3, "t": 1024**4}


def parse_address(value: Any) -> str:
    """Return an address as `host:port`; raise ValueError if it is none."""
    host, _, port = str(value).rpartition(":")
    if not host or re.search(r"[\s/,]", host) or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise ValueError("an address must be host:port, such as 127.0.0.1:7700")
    return f"{host}:{int(port)}"


def parse_host(value: Any) -> tuple[str, int | None]:
    """Return the host of `HOST[:PORT]`, and its port if there is one; raise ValueError if it is neither."""
    found = _HOST_AND_PORT.fullmatch(value) if isinstance(value, str) else None
    if found is None or found["host"].isdigit() or not 0 < int(found["port"] or 1) < 65_536:
        raise ValueError("expected HOST or HOST:PORT, such as 10.0.0.5, db1.example:7700 or [fd00::5]")
    return found["host"], int(found["port"]) if found["port"] else None


def parse_listen(value: Any) -> tuple[str, int | None]:
    host, port = parse_host(value)
    if port is not None and port + len(PORT_OFFSETS) > 65_536:
        raise ValueError("a node needs the next two ports too, and the last one is 65535")
    return host, port


def parse_advertise(value: Any) -> tuple[str, int | None]:
    with suppress(ValueError):  # Kubernetes gives the address of a pod without brackets
        value = f"[{IPv6Address(str(value))}]"
    host, port = parse_listen(value)
    if host in WILDCARDS:
        raise ValueError("other machines cannot connect to a wildcard address; use the name or address of this one")
    return host, port


def parse_http(value: Any) -> str | None:
    """Parse an address, or a port on loopback. An empty text turns HTTP off."""
    text = str(value)
    return parse_address(text if ":" in text else f"127.0.0.1:{text}") if text else None


def parse_read_port(value: Any) -> int:
    """Parse a port, or `off`, for which it returns 0."""
    if str(value).lower() == "off":
        return 0
    if not re.fullmatch(r"[0-9]{1,5}", str(value)) or not 0 < int(value) < 65_536:
        raise ValueError("expected a port from 1 to 65535, or off")
    return int(value)


def is_loopback(address: str) -> bool:
    """Return whether only this machine reaches a `host:port`."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def parse_name(value: Any) -> str:
    value = str(value) if type(value) is int else value  # as in `zone = 1`
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", value):
        raise ValueError("a name must be 1 to 63 letters, digits, dots, dashes and underscores")
    return value


def parse_zone(value: Any) -> str:
    return "" if value == "" else parse_name(value)


def parse_count(value: Any) -> int:
    if isinstance(value, bool) or not re.fullmatch(r"[0-9]+", str(value)) or int(value) < 1:
        raise ValueError("expected a whole number above 0")
    return int(value)


def _parse_seconds(value: Any) -> float:
    text = in_seconds(str(value))
    if not re.fullmatch(r"[0-9]{1,4}(\.[0-9]{1,3})?", text) or float(text) > 3_600:
        raise ValueError("expected 0 to 3600 seconds, such as 60, 60s or 25ms")
    return float(text)


def parse_weight(value: Any) -> int:
    weight = parse_count(value)
    if weight > WEIGHT_MAX:
        raise ValueError(f"the maximum weight is {WEIGHT_MAX}")
    return weight


def _items_of(text: str) -> list[str]:
    return [item for item in text.split(",") if item.strip()]


def parse_peers(value: Any) -> tuple[str, ...]:
    """Refuse an empty list, which is often a mistake: the node would bootstrap a cluster of its own."""
    texts = _items_of(value) if isinstance(value, str) else value
    if not (isinstance(texts, list) and texts):
        raise ValueError("expected one address or more")
    peers = [parse_host(text.strip() if isinstance(text, str) else text) for text in texts]
    return tuple(dict.fromkeys(f"{host}:{port or CLIENT_PORT + PORT_OFFSETS['peer']}" for host, port in peers))


def _parse_flag(value: Any) -> bool:
    flag = value if isinstance(value, bool) else _BOOLEANS.get(str(value).lower())
    if flag is None:
        raise ValueError("expected true or false")
    return flag


def _parse_path(value: Any) -> Path:
    if not isinstance(value, str | Path) or not bare(str(value)) or "\0" in str(value):
        raise ValueError("expected the name of a file or directory")
    return Path(value)


def parse_networks(value: Any) -> Networks:
    """Parse `lan=10.0.0.5:7700/10.0.0.5:7702,host=...`, or TOML tables with `client` and `pubsub`."""
    if isinstance(value, dict):
        if not all(isinstance(ends, dict) and ends.keys() == {"client", "pubsub"} for ends in value.values()):
            raise ValueError("each network must have the addresses 'client' and 'pubsub'")
        given = [(name, ends["client"], ends["pubsub"]) for name, ends in value.items()]
    else:
        given = []
        for part in _items_of(str(value)) or [""]:
            name, is_named, ends = part.partition("=")
            client, is_pair, pubsub = ends.partition("/")
            if not (is_named and is_pair):
                raise ValueError("a network must be NAME=CLIENT/PUBSUB, such as lan=10.0.0.5:7700/10.0.0.5:7702")
            given.append((name.strip(), client.strip(), pubsub.strip()))
    networks = tuple(
        (parse_name(name), (parse_address(client), parse_address(pubsub))) for name, client, pubsub in given
    )
    names = [name for name, _ in networks]
    if len({*names, DEFAULT_NETWORK}) <= len(names):
        raise ValueError(f"each network needs a different name, and {DEFAULT_NETWORK!r} is reserved")
    if len(names) >= limits.NETWORKS_MAX:
        raise ValueError(f"a node must have fewer than {limits.NETWORKS_MAX} networks")
    return networks


def _parse_bytes(value: Any) -> int:
    """Parse a size. A fraction needs a unit, and `1.500mb` is refused because its dot may separate thousands."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]{1,2}(?=\s*[kmgt]))?)\s*([kmgt]?)i?b?", str(value).lower())
    size = int(Decimal(match[1]) * _UNITS[match[2]]) if match is not None else 0
    if size < 1:
        raise ValueError("expected bytes, such as 1073741824, 512mb or 1.5gb")
    return size


def parse_replicas(value: Any) -> int:
    count = parse_count(value)
    if count > REPLICAS_MAX:
        raise ValueError(f"a number from 1 to {REPLICAS_MAX}")
    return count


def _format_bytes(size: int) -> str:
    return f"{size // _UNITS['m']}mb" if size % _UNITS["m"] == 0 else str(size)


class Parser(NamedTuple):
    """A type of setting.

    `parse` gets text from a flag or a variable, or any TOML value. It raises ValueError with the accepted values.
    """

    metavar: str  # stands for the value in the help
    parse: Callable[[Any], Any]
    format: Callable[[Any], str] = str  # shows a default in a form that `parse` accepts
    flag_type: type = str  # a flag of type bool takes no value


def one_of(*choices: str) -> Parser:
    def parse(value: Any) -> str:
        choice = str(value).lower()
        if choice not in choices:
            raise ValueError(f"expected one of {', '.join(choices)}")
        return choice

    return Parser("|".join(choices), parse)


ADDRESS: Final = Parser("HOST:PORT", parse_address)
BYTES: Final = Parser("BYTES", _parse_bytes, _format_bytes)
COUNT: Final = Parser("NUMBER", parse_count)
FILE: Final = Parser("FILE", _parse_path, flag_type=Path)
SECONDS: Final = Parser("SECONDS", _parse_seconds, "{:g}".format)
SWITCH: Final = Parser("", _parse_flag, lambda is_on: "yes" if is_on else "no", bool)
