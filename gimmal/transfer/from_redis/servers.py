"""Finds the servers that have the data behind a URL of Redis, and proves that they have it.

The comparison after a copy reads the same servers, so it cannot notice that they lack keys, or have old ones.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, Final

from gimmal.errors import ConfigError, Unavailable
from gimmal.transfer.from_redis.connection import address_of, options_of
from gimmal.transfer.from_redis.source import Keyspace, Server

_TIMEOUT_S: Final = 60.0
_SLOTS: Final = 16_384
_SILENCE_S_MAX: Final = 25
"""A primary pings its replicas each 10 s by default, but they call their link "up" until it was silent for 60 s."""


class Source:
    """A Redis, or the primaries of a Redis Cluster. `named` is the database in its URL, if that has one.

    Unless it `is_listed` in INFO, a database has no figure but the number of its keys.
    """

    def __init__(self, servers: list[Server], named: int | None) -> None:
        self.servers = servers
        self.named = named
        self._identities = list(map(_proven_identity, servers))
        self._keyspaces, self.is_listed = self._read_keyspaces()
        self.numbers = sorted(set().union(*self._keyspaces)) if named is None else [named]
        """The databases to copy."""

    def _read_keyspaces(self) -> tuple[list[Keyspace], bool]:
        """Return the databases of each server, and whether INFO lists them. If it lists none, they may still exist."""
        if any(listed := [server.keyspace() for server in self.servers]):
            return listed, True
        asked = [server.counted_keyspace() for server in self.servers]
        if None in asked and self.named is None:
            raise Unavailable(
                "import: Redis lists no database in INFO, and SELECT and DBSIZE do not show all of them either. "
                "Name the database in the URL, as in redis://HOST/0"
            )
        return [keyspace or {} for keyspace in asked], False

    def figure(self, number: int, *names: str) -> int:
        """Return the sum of these figures of INFO for a database."""
        return sum([int(space.get(number, {}).get(name, 0)) for space in self._keyspaces for name in names])

    @contextmanager
    def database(self, number: int) -> Iterator[list[Server]]:
        """Yield a connection to this database for each server. Afterwards, prove that each has read the right one."""
        with ExitStack() as stack:
            servers = [stack.enter_context(closing(server.with_options(db=number))) for server in self.servers]
            yield servers
            self._prove_unchanged(servers)

    def prove_again(self) -> None:
        """Raise Unavailable unless the servers still have the data, and no further database."""
        self._prove_unchanged(self.servers)
        if self.named is not None:
            return
        keyspaces, _ = self._read_keyspaces()
        if new := {number for keyspace in keyspaces for number in keyspace}.difference(self.numbers):
            raise Unavailable(
                f"import: database {min(new)} of Redis has got keys meanwhile. Stop what writes there, and import again"
            )

    def _prove_unchanged(self, servers: list[Server]) -> None:
        for server, before in zip(servers, self._identities, strict=True):
            now = _proven_identity(server)
            if changed := [what for what in before if now.get(what) != before[what]]:
                raise Unavailable(
                    f"import: Redis at {server.address} {changed[0]} meanwhile, so keys may be missing. "
                    "Check that it has the data, and import again"
                )


@contextmanager
def opened_source(url: str) -> Iterator[Source]:
    """Yield the source of a URL.

    Raises:
        ConfigError: the URL is invalid or names a Sentinel, or Redis refuses its password.
        Unavailable: Redis cannot be reached, or may lack data.
    """
    defaults = {"password": os.environ.get("REDISCLI_AUTH"), "socket_timeout": _TIMEOUT_S}
    options: dict[str, Any] = defaults | options_of(url.strip()) | {"protocol": 2, "decode_responses": False}
    named = options.pop("db", None)  # a Sentinel would refuse SELECT
    try:
        first = Server(options)
    except TypeError as error:
        raise ConfigError(f"cannot use an option in the URL of Redis: {error}") from None
    with ExitStack() as stack:
        servers = [stack.enter_context(closing(first))]
        if _is_in_cluster(first, _info_of_loaded(first)):
            places = dict.fromkeys([(host, port) for _, _, host, port in _slots(first)])
            found = [first.with_options(**{"host": host} if host else {}, port=port) for host, port in places]
            servers = [stack.enter_context(closing(server)) for server in found]
        yield Source(servers, named)


def _info_of_loaded(server: Server) -> dict[str, str]:
    info = server.info(b"default")
    if "sentinel_masters" in info:
        count = int(info["sentinel_masters"])
        watched = [dict(one.split("=", 1) for one in info[f"master{at}"].split(",")) for at in range(count)]
        advice = " or ".join(f"{one['address']} for {one['name']}" for one in watched) or "that of the primary"
        raise ConfigError(f"import: {server.address} is a Sentinel, which has no keys. Give the address {advice}")
    if "1" in (info.get("loading"), info.get("async_loading")):
        raise Unavailable(f"import: Redis at {server.address} is still loading its data. Wait, and import again")
    return info


def _is_in_cluster(server: Server, info: dict[str, str]) -> bool:
    if "cluster_enabled" in info:
        return info["cluster_enabled"] == "1"
    return server.reply_if_served((b"CLUSTER", b"SLOTS")) is not None


def _proven_identity(server: Server) -> dict[str, object]:
    """Raise unless a server has current data. Return what must stay the same, by the words for its change."""
    info = _info_of_loaded(server)
    identity: dict[str, object] = {
        "was restarted or replaced": info.get("run_id"),
        "has changed its role": info.get("role"),
    }
    if "master_host" in info:
        primary = address_of(info["master_host"], info["master_port"])
        if info["master_link_status"] != "up" or int(info.get("master_last_io_seconds_ago", 0)) > _SILENCE_S_MAX:
            raise Unavailable(
                f"import: Redis at {server.address} is a replica that does not hear from its primary, so its keys may "
                f"be old or missing. Give the address {primary}. If that server is lost, and this one is the best that "
                "is left, send it REPLICAOF NO ONE"
            )
        identity["has got another primary"] = info.get("master_replid")
    if _is_in_cluster(server, info):
        identity["has seen slots move"] = _slots(server)
    return identity


def _slots(server: Server) -> list[tuple[int, int, str, int]]:
    """Return each range of slots with the host and port of its primary. An empty host is that of `server`."""
    ranges, nodes = server.replies([(b"CLUSTER", b"SLOTS"), (b"CLUSTER", b"NODES")])
    slots = sorted([(first, last, (host or b"").decode(), port) for first, last, (host, port, *_), *_ in ranges])
    if lacking := _SLOTS - sum([last - first + 1 for first, last, _, _ in slots]):
        problem = f"has no primary for {lacking:,} of its slots"
    elif b"->-" in nodes or b"-<-" in nodes:  # the receiver may have no slot yet, so nobody would read its keys
        problem = "is moving a slot"
    else:
        return slots
    raise Unavailable(
        f"import: the Redis Cluster of {server.address} {problem}, so keys may be missing. "
        "Import again when `redis-cli --cluster check` passes"
    )
