"""Combines the arguments of `connect` with the options in a URL. An argument takes precedence."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from gimmal.client.key_source import KeySource, find_key
from gimmal.client.seeds import options_in, parse_seeds
from gimmal.client.transport import check_timeout
from gimmal.errors import InvalidArgument
from gimmal.security.key_pairs import ClientKey

_TIMEOUT_S: Final = 5.0


class Options(NamedTuple):
    """The addresses of the seeds, the default timeout in seconds, the address set and the key of a client."""

    seeds: tuple[str, ...]
    timeout: float
    network: str | None
    key: ClientKey | None


def options_of(seeds: str | Iterable[str], timeout: float | None, network: str | None, key: KeySource) -> Options:
    """Return the options of a client.

    Raises:
        InvalidArgument: a seed or an option is invalid.
        ConfigError: the key file cannot be read, or is invalid.
    """
    if isinstance(seeds, Iterable) and not isinstance(seeds, str | bytes):  # type: ignore[redundant-expr]
        seeds = list(seeds)  # an iterator can be read only once
    addresses, in_url = parse_seeds(seeds), options_in(seeds)
    if timeout is None:
        try:
            timeout = float(in_url.get("timeout", _TIMEOUT_S))
        except ValueError:
            raise InvalidArgument("the timeout in the URL is not a number: use seconds, such as ?timeout=2.5") from None
    network = in_url.get("network") if network is None else network
    return Options(addresses, check_timeout(timeout), network, find_key(key, seeds))
