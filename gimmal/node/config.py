"""Reads and checks the settings of a node.

The sources are flags, then `GIMMAL_*` environment variables, then a TOML file, then defaults.

Every error names the setting, its source and the accepted values. The combination of settings is checked too: a node
that no other node can reach, or that can neither bootstrap nor join a cluster, does not start.
"""

import os
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from gimmal.cluster.meta.commands import REFUSE, START_EMPTY, read_registration
from gimmal.cluster.meta.parameters import LOST_AFTER_S
from gimmal.cluster.table import Addresses
from gimmal.errors import ConfigError
from gimmal.hashing import PARTITIONS_DEFAULT, WEIGHT_MAX, check_partitions
from gimmal.node.data.memory import MemoryLimits
from gimmal.replication.replica_manager import LOG_BYTES
from gimmal.replication.snapshot_transfer import COPY_RATE
from gimmal.wire import limits

# The settings of a node's core. `gimmal.node.config` reads and checks them.


REPLICAS_DEFAULT: Final = 3
REPLICAS_MAX: Final = 5
"""The largest number of replicas of each partition."""


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings of one start of a node.

    - `uuid`: 16 random bytes that identify this start of the process.
    - `peer`, `networks`: the addresses at which nodes and clients reach it. The first network is the default.
    - `seeds`: peer addresses of other nodes.
    - `expect`: the number of nodes that bootstrap a cluster together; with 0 the node only joins.
    - `partitions`, `copies`, `on_total_loss`: properties of the cluster that it bootstraps. `copies` is the number of
      replicas of each partition. An empty `on_total_loss` stands for the default.
    - `lost_after_s`: how long a node may be fenced before its replicas are replaced, if this node leads the meta group.
    - `is_durable`: whether the node has a data directory.
    - `log_bytes`: the size of the logs kept for followers that are behind, and again for followers that get snapshots.
    - `stores_replicas`: whether the node stores its replicas. Then it registers only after `NodeCore.on_restored`.
    - `syncs_writes`: whether a write to stored replicas is synced before it is acknowledged.
    - `boot_id`: identifies the time since the machine was started; empty if that is unknown.
    - `copy_rate`: the limit for snapshots of partitions that are not under-replicated, in bytes per second.
    """

    name: str
    uuid: bytes
    peer: str
    networks: tuple[tuple[str, Addresses], ...]
    zone: str = ""
    weight: int = 1
    seeds: tuple[str, ...] = ()
    expect: int = 1
    partitions: int = PARTITIONS_DEFAULT
    copies: int = REPLICAS_DEFAULT
    on_total_loss: str = ""
    memory_limits: MemoryLimits = field(default_factory=MemoryLimits)
    lost_after_s: float = LOST_AFTER_S
    is_durable: bool = False
    log_bytes: int = LOG_BYTES
    copy_rate: int = COPY_RATE
    stores_replicas: bool = False
    syncs_writes: bool = True
    boot_id: str = ""


LOG_LEVELS: Final = ("debug", "info", "warning", "error")
POLICIES: Final = ("refuse", "lru")
MEMORY: Final = "memory"
DISK: Final = "disk"
ALWAYS: Final = "always"
INTERVAL: Final = "interval"
DEFAULT_NETWORK: Final = "default"
_WILDCARDS: Final = ("0.0.0.0", "*", "[::]")  # noqa: S104 - the node refuses them
CLUSTER_KEY: Final = "GIMMAL_CLUSTER_KEY"
"""The environment variable with the content of the cluster's key file. A secret is never a flag or a setting."""

_NOT_SETTINGS: Final = ("config", "seeds", "url", "key", "key_file", "cluster_key")
"""Environment variables of the `gimmal` command and of clients that are not settings of a node, and `CLUSTER_KEY`."""
_KUBERNETES: Final = re.compile(
    r"GIMMAL_(SERVICE_HOST|SERVICE_PORT(_[A-Z0-9_]+)?|PORT(_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)"
)
"""Variables that Kubernetes sets in every container beside a Service named `gimmal`, such as `GIMMAL_SERVICE_HOST` and
`GIMMAL_PORT_7700_TCP_ADDR`. A node ignores them."""
_FLAGS: Final = {
    "true": True,
    "yes": True,
    "on": True,
    "1": True,
    "false": False,
    "no": False,
    "off": False,
    "0": False,
}
_UNITS: Final = {"": 1, "k": 1024, "m": 1024**2, "g": 1024**3}


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The settings of one node.

    - `client`, `peer`, `pubsub`: the `host:port` to listen on. `advertise_client` and the like are the addresses that
      other processes connect to, if they differ. `networks` are additional addresses, for clients in other networks.
    - `http`: the `host:port` for metrics, probes and the live page. `http_password_file` has their password.
    - `bootstrap`, `expect`: bootstrap a cluster as soon as `expect` nodes (1 by default) have found each other.
    - `join`: peer addresses of other nodes. The node joins their cluster if they have one. Without `bootstrap` and
      `join`, the node is a cluster of its own.
    - `on_total_loss`: whether a partition that has lost all replicas refuses operations until an operator accepts the
      loss (`refuse`), or restarts `empty`. The default is `empty` with one replica of each partition, else `refuse`.
    - `max_entries`, `max_memory` (bytes, or text such as `512mb`): limits of the node. `policy` says what happens at a
      limit: `refuse` writes, or evict keys by `lru`.
    - `subscriber_backlog`: bytes of messages that are queued for a slow subscriber before it misses messages.
    - `copy_rate`: the bytes per second that the node sends to new replicas of partitions whose other replicas are in
      sync. Repairs are not limited.
    - `lost_after_s`: seconds after which the replicas of a failed node are replaced. Use the same on all nodes.
    - `connections_max`, `connections_per_address`: limits of client connections. At a limit, a new connection replaces
      an idle one, or is closed.
    - `cluster_key_file`: the key that all nodes of the cluster share. With it, connections are encrypted, and clients
      need a key. `access_file` has the clients and their rights. Without it, only the cluster's key has access.
    - `insecure`: whether a node without a key may listen on addresses that other machines can reach.
    - `data_dir`: the directory of the journal and of the replicas. Without it, a restarted node is a new node.
    - `storage`: whether the node stores its replicas in the data directory (`disk`), or restarts empty (`memory`). The
      default is `disk` with a data directory.
    - `fsync`: whether the stored replicas are synced `always`, before a write is acknowledged, or at an `interval`.
    """

    name: str = "node1"
    client: str = "127.0.0.1:7700"
    peer: str = "127.0.0.1:7701"
    pubsub: str = "127.0.0.1:7702"
    advertise_client: str | None = None
    advertise_peer: str | None = None
    advertise_pubsub: str | None = None
    networks: tuple[tuple[str, Addresses], ...] = ()
    http: str | None = None
    http_password_file: Path | None = None
    bootstrap: bool | None = None
    expect: int | None = None
    join: tuple[str, ...] = ()
    cluster_key_file: Path | None = None
    access_file: Path | None = None
    insecure: bool = False
    data_dir: Path | None = None
    storage: str | None = None
    fsync: str = ALWAYS
    zone: str = ""
    weight: int = 1
    partitions: int = PARTITIONS_DEFAULT
    replicas: int = REPLICAS_DEFAULT
    on_total_loss: str | None = None
    max_entries: int | None = None
    max_memory: int | None = None
    policy: str = "refuse"
    subscriber_backlog: int = 64 * 1024**2
    copy_rate: int = COPY_RATE
    connections_max: int = 10_000
    connections_per_address: int = 1_000
    lost_after_s: float = LOST_AFTER_S
    log_level: str = "info"

    def __post_init__(self) -> None:
        for setting in ("client", "peer", "pubsub"):
            host = getattr(self, setting).rpartition(":")[0]
            if host in _WILDCARDS and getattr(self, f"advertise_{setting}") is None:
                raise ConfigError(
                    f"setting {setting!r} is a wildcard address ({getattr(self, setting)}): set 'advertise_{setting}' "
                    "to an address that other machines can reach"
                )
        listening = (self.client, self.peer, self.pubsub)
        if len(set(listening)) != len(listening):
            raise ConfigError(
                f"settings 'client', 'peer' and 'pubsub' are {', '.join(listening)}: set a different address for each"
            )
        if self.bootstrap is False and not self.join:
            raise ConfigError("setting 'bootstrap' is false and 'join' is empty: set one of them")
        if self.expect is not None and not self.bootstrap:
            raise ConfigError(
                f"setting 'expect' is {self.expect}, but the node does not bootstrap a cluster: set 'bootstrap' too"
            )

        if self.storage == DISK and self.data_dir is None:
            raise ConfigError("setting 'storage' is 'disk', which needs a data directory: set 'data_dir'")
        if not self.stores_replicas and self.fsync != ALWAYS:
            raise ConfigError(
                f"setting 'fsync' is {self.fsync!r}, but the node does not store its replicas: set 'storage' to 'disk'"
            )

    def settings(self, uuid: bytes) -> NodeSettings:
        """Return the settings of the core. `uuid` has 16 random bytes that identify this start of the process.

        Raises:
            ConfigError: the name and the addresses are no valid registration.
        """
        addresses = Addresses(self.advertise_client or self.client, self.advertise_pubsub or self.pubsub)
        may_bootstrap = not self.join if self.bootstrap is None else self.bootstrap
        settings = NodeSettings(
            name=self.name,
            uuid=uuid,
            peer=self.advertise_peer or self.peer,
            networks=((DEFAULT_NETWORK, addresses), *self.networks),
            zone=self.zone,
            weight=self.weight,
            seeds=self.join,
            expect=(self.expect or 1) if may_bootstrap else 0,
            partitions=self.partitions,
            copies=self.replicas,
            on_total_loss=self.on_total_loss or "",
            memory_limits=self.memory_limits,
            copy_rate=self.copy_rate,
            lost_after_s=self.lost_after_s,
            is_durable=self.data_dir is not None,
            stores_replicas=self.stores_replicas,
            syncs_writes=self.fsync == ALWAYS,
        )
        voter = f"{settings.name}/{uuid.hex()}"
        try:
            read_registration((self.name, uuid, voter, self.zone, self.weight, settings.peer, settings.networks))
        except ValueError as reason:
            raise ConfigError(f"no cluster would register this node: {reason}") from None
        return settings

    @property
    def stores_replicas(self) -> bool:
        """Whether the node stores its replicas in the data directory."""
        return self.data_dir is not None and self.storage != MEMORY

    @property
    def exposed_address(self) -> str | None:
        """The first listen address that is not on loopback, so that other machines may reach it; None without one."""
        return next((one for one in (self.client, self.peer, self.pubsub) if not is_loopback(one)), None)

    @property
    def memory_limits(self) -> MemoryLimits:
        """The memory limits of the node."""
        return MemoryLimits(self.max_entries, self.max_memory, "lru" if self.policy == "lru" else "refuse")


NAMES: Final = tuple(setting.name for setting in fields(NodeConfig))


def load_config(
    flags: Mapping[str, Any], environment: Mapping[str, str] = os.environ, file: Path | None = None
) -> NodeConfig:
    """Return the settings from all sources. A flag that is None was not given.

    Raises:
        ConfigError: a source cannot be read, or has an unknown setting or an invalid value.
    """
    given: dict[str, tuple[Any, str]] = {}
    file = file or (Path(environment["GIMMAL_CONFIG"]) if environment.get("GIMMAL_CONFIG") else None)
    if file is not None:
        for name, value in _read_toml(file).items():
            given[name] = (value, f"in {file}")
    for variable, value in environment.items():
        name = variable.removeprefix("GIMMAL_").lower()
        if variable.startswith("GIMMAL_") and name not in _NOT_SETTINGS and not _KUBERNETES.fullmatch(variable):
            given[name] = (value, f"in the environment as {variable}")
    for name, value in flags.items():
        if value is not None:
            given[name] = (value, f"as --{name.replace('_', '-')}")
    settings = {}
    for name, (value, where) in given.items():
        if name not in NAMES:
            raise ConfigError(f"unknown setting {name!r} {where}; known settings: {', '.join(NAMES)}")
        try:
            settings[name] = _PARSERS[name](value)
        except (ValueError, TypeError) as reason:
            raise ConfigError(f"setting {name!r} {where} cannot be {value!r}: {reason}") from None
    return NodeConfig(**settings)


def _read_toml(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text())
    except OSError as reason:
        raise ConfigError(f"cannot read the configuration file {file}: {reason.strerror}") from None
    except ValueError as reason:
        raise ConfigError(f"the configuration file {file} is not TOML: {reason}") from None


def parse_address(value: Any) -> str:
    """Return an address as `host:port`; raise ValueError if it is none."""
    host, _, port = str(value).rpartition(":")
    if not host or re.search(r"[\s/,]", host) or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise ValueError("an address is host:port, such as 127.0.0.1:7700")
    return f"{host}:{int(port)}"


def _parse_http(value: Any) -> str | None:
    """Parse an address, or a port on loopback. An empty text turns HTTP off."""
    text = str(value)
    return parse_address(text if ":" in text else f"127.0.0.1:{text}") if text else None


def is_loopback(address: str) -> bool:
    """Return whether only this machine reaches a `host:port`."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _parse_name(value: Any) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", value):
        raise ValueError("a name is 1 to 63 letters, digits, dots, dashes and underscores")
    return value


def _parse_zone(value: Any) -> str:
    return _parse_name(value) if value else ""


def _parse_count(value: Any) -> int:
    if isinstance(value, bool) or not re.fullmatch(r"[0-9]+", str(value)) or int(value) < 1:
        raise ValueError("expected a whole number above 0")
    return int(value)


def _parse_seconds(value: Any) -> float:
    if isinstance(value, bool) or not re.fullmatch(r"[0-9]{1,4}(\.[0-9]{1,3})?", str(value)) or float(value) > 3_600:
        raise ValueError("expected 0 to 3600 seconds")
    return float(value)


def _parse_weight(value: Any) -> int:
    weight = _parse_count(value)
    if weight > WEIGHT_MAX:
        raise ValueError(f"the largest weight is {WEIGHT_MAX}")
    return weight


def _parse_addresses(value: Any) -> tuple[str, ...]:
    """Refuse an empty list, which is often a mistake: the node would bootstrap a cluster of its own."""
    texts = value if isinstance(value, list) else str(value).split(",")
    if not texts:
        raise ValueError("expected one address or more")
    return tuple(dict.fromkeys(parse_address(text.strip() if isinstance(text, str) else text) for text in texts))


def _parse_flag(value: Any) -> bool:
    flag = value if isinstance(value, bool) else _FLAGS.get(str(value).lower())
    if flag is None:
        raise ValueError("expected true or false")
    return flag


def _parse_path(value: Any) -> Path:
    if not isinstance(value, str | Path) or not str(value) or "\0" in str(value):
        raise ValueError("expected the name of a file or directory")
    return Path(value)


def _parse_networks(value: Any) -> tuple[tuple[str, Addresses], ...]:
    """Parse `lan=10.0.0.5:7700/10.0.0.5:7702,host=...`, or TOML tables with `client` and `pubsub`."""
    if isinstance(value, dict):
        if not all(isinstance(ends, dict) and ends.keys() == {"client", "pubsub"} for ends in value.values()):
            raise ValueError("each network has the addresses 'client' and 'pubsub'")
        given = [(name, ends["client"], ends["pubsub"]) for name, ends in value.items()]
    else:
        given = []
        for part in str(value).split(","):
            name, is_named, ends = part.partition("=")
            client, is_pair, pubsub = ends.partition("/")
            if not (is_named and is_pair):
                raise ValueError("a network is NAME=CLIENT/PUBSUB, such as lan=10.0.0.5:7700/10.0.0.5:7702")
            given.append((name.strip(), client.strip(), pubsub.strip()))
    networks = tuple(
        (_parse_name(name), Addresses(parse_address(client), parse_address(pubsub))) for name, client, pubsub in given
    )
    names = [name for name, _ in networks]
    if len({*names, DEFAULT_NETWORK}) <= len(names):
        raise ValueError(f"each network needs a different name, and {DEFAULT_NETWORK!r} is reserved")
    if len(names) >= limits.NETWORKS_MAX:
        raise ValueError(f"a node has fewer than {limits.NETWORKS_MAX} networks")
    return networks


def _parse_bytes(value: Any) -> int:
    match = re.fullmatch(r"([0-9]+)\s*([kmg]?)i?b?", str(value).strip().lower())
    if isinstance(value, bool) or match is None or int(match[1]) < 1:
        raise ValueError("expected bytes, such as 1073741824, 512mb or 2gb")
    return int(match[1]) * _UNITS[match[2]]


def _one_of(*choices: str) -> Any:
    def parse(value: Any) -> str:
        if value not in choices:
            raise ValueError(f"expected one of {', '.join(choices)}")
        return str(value)

    return parse


def _parse_replicas(value: Any) -> int:
    count = _parse_count(value)
    if count > REPLICAS_MAX:
        raise ValueError(f"a number from 1 to {REPLICAS_MAX}")
    return count


_PARSERS: Final[dict[str, Any]] = {
    "name": _parse_name,
    "client": parse_address,
    "peer": parse_address,
    "pubsub": parse_address,
    "advertise_client": parse_address,
    "advertise_peer": parse_address,
    "advertise_pubsub": parse_address,
    "networks": _parse_networks,
    "http": _parse_http,
    "http_password_file": _parse_path,
    "bootstrap": _parse_flag,
    "expect": _parse_count,
    "join": _parse_addresses,
    "cluster_key_file": _parse_path,
    "access_file": _parse_path,
    "insecure": _parse_flag,
    "data_dir": _parse_path,
    "storage": _one_of(MEMORY, DISK),
    "fsync": _one_of(ALWAYS, INTERVAL),
    "zone": _parse_zone,
    "weight": _parse_weight,
    "partitions": lambda value: check_partitions(_parse_count(value)),
    "replicas": _parse_replicas,
    "on_total_loss": _one_of(REFUSE, START_EMPTY),
    "max_entries": _parse_count,
    "max_memory": _parse_bytes,
    "policy": _one_of(*POLICIES),
    "subscriber_backlog": _parse_bytes,
    "copy_rate": _parse_bytes,
    "connections_max": _parse_count,
    "connections_per_address": _parse_count,
    "lost_after_s": _parse_seconds,
    "log_level": _one_of(*LOG_LEVELS),
}
