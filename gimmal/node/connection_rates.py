"""Limits the new connections per second of each address. With keys, a handshake takes about 1 ms of a node's CPU.

An address may open the connections of `BURST_S` at once, as its clients do after a restart of the node. Loopback has no
limit: health checks and local proxies use it.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

BURST_S: Final = 10.0
ADDRESSES_MAX: Final = 16_384
_PER_SECOND_MIN: Final = 100.0
_LOOPBACK: Final = ("127.0.0.1", bytes(8))  # as `network_of` names 127.0.0.1 and ::1


class ConnectionRates:
    """A token bucket for each recent address. It holds `most_per_address` connections, and at least 1,000."""

    def __init__(self, most_per_address: int) -> None:
        self._per_second = max(_PER_SECOND_MIN, most_per_address / BURST_S)
        self._buckets: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()  # used tokens, and as of when

    def admit(self, network: Hashable, now_s: float) -> bool:
        """Count a new connection; return False if its address has opened too many."""
        if network in _LOOPBACK:
            return True
        used, at_s = self._buckets.pop(network, (0.0, now_s))
        used = max(0.0, used - (now_s - at_s) * self._per_second)
        is_admitted = used + 1 <= BURST_S * self._per_second
        self._buckets[network] = used + is_admitted, now_s
        if len(self._buckets) > ADDRESSES_MAX:
            self._buckets.popitem(last=False)
        return is_admitted
