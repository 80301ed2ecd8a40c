"""The settings of the Redis gateway, and their validation.

Redis clients get the permissions of the gateway's key file, so it must not be open by accident.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final

from gimmal.backup.redis_layouts import Layout
from gimmal.client.options import parse_seeds
from gimmal.errors import ConfigError
from gimmal.gateway.databases import DATABASES
from gimmal.system.endpoints import NO_ADDRESS, Endpoint, bindable, look_up

_PASSWORD_BYTES: Final = range(16, 513)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of `gimmal redis`. Raises ConfigError for invalid ones."""

    listen: str
    password: bytes | None = field(default=None, repr=False)
    has_key: bool = False
    is_insecure: bool = False
    clients_max: int = 1_000
    gateway_by_node: Mapping[str, str] = field(default_factory=dict)
    in_one_partition: Sequence[int] = ()
    spread: Sequence[int] = ()
    shares_keys: bool = False
    cache_databases: Sequence[int] = ()

    def __post_init__(self) -> None:
        if self.password is not None and len(self.password) not in _PASSWORD_BYTES:
            raise ConfigError("cannot use the password: it needs 16 to 512 bytes; make one with `openssl rand -hex 24`")
        if self.has_key and not (self.password or self.is_insecure):
            raise ConfigError(
                "cannot use credentials without a password: every user of this machine would get their permissions. "
                "Use --password-file or GIMMAL_REDIS_PASSWORD, or --insecure if all users are trusted"
            )
        for number in (*self.layouts, *self.cache_databases):
            if not 0 <= number < DATABASES:
                raise ConfigError(f"cannot use database {number}: the numbers are 0 to {DATABASES - 1}")
        if len(self.layouts) < len(set(self.in_one_partition)) + len(set(self.spread)) + self.shares_keys:
            raise ConfigError("cannot give a database two layouts: use --one-partition, --spread or --share-keys")
        for address in (self.listen, *self.gateway_by_node.values()):
            host_and_port(address)

    @property
    def layouts(self) -> dict[int, Layout]:
        """The layouts that the options demand, by database."""
        layouts = dict.fromkeys(self.in_one_partition, Layout.ONE_PARTITION) | dict.fromkeys(self.spread, Layout.SPREAD)
        return layouts | ({0: Layout.SHARED} if self.shares_keys else {})

    def endpoint(self) -> Endpoint:
        """Return the endpoint to listen on. Raises ConfigError if other machines could use it without a password."""
        try:
            endpoint = look_up(bindable(self.listen))[0]
        except NO_ADDRESS as error:
            raise ConfigError(f"cannot listen on {self.listen}: {error}") from None
        if not (ip_address(endpoint.address[0]).is_loopback or self.password or self.is_insecure):
            raise ConfigError(
                f"cannot listen on {self.listen} without a password: other machines would get the permissions of the "
                "gateway. Use --password-file or GIMMAL_REDIS_PASSWORD, or --insecure in a trusted network"
            )
        return endpoint


def host_and_port(address: str) -> tuple[str, int]:
    """Return the parts of `host:port`. Raises ConfigError."""
    try:
        (checked,) = parse_seeds(address)
        if checked == f"{address.strip()}:7700":
            raise ValueError("the default port is that of nodes")
    except ValueError:
        raise ConfigError(f"cannot use the address {address!r}: use host:port, such as 127.0.0.1:6379") from None
    host, _, port = checked.rpartition(":")
    return host.strip("[]"), int(port)
