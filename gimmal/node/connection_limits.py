"""Limits the connections of clients or nodes, in all and for each address.

At a limit, a new connection replaces one that was idle for `IDLE_S`. If there is none, the new one is closed.
Heartbeats are sent every second, so only abandoned and hostile connections are idle for that long. They can fill a
node, but they do not keep others out.
"""

from collections.abc import Hashable
from itertools import islice
from typing import Final, Protocol

from gimmal.node.connection_rates import ConnectionRates

IDLE_S: Final = 3.0
_CHECKED_MAX: Final = 16
"""Connections that are checked for each new one. The next one continues with others."""


class Connection(Protocol):
    """A connection, as the operating system sees it."""

    @property
    def network(self) -> Hashable:
        """The address that the connections are counted for."""

    def idle_s(self) -> float:
        """Return the seconds since data was sent or received; infinity if the connection has ended."""

    def shut_down(self) -> None:
        """End the connection."""


class ConnectionLimits:
    """At most `most` connections, of them `most_per_address` of each address. `closed` counts those over a limit."""

    def __init__(self, most: int, most_per_address: int) -> None:
        self._most = most
        self._most_per_address = most_per_address
        self._connections: dict[Connection, None] = {}
        self._by_network: dict[Hashable, dict[Connection, None]] = {}
        self._rates = ConnectionRates(most_per_address)
        self.closed = 0

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, connection: Connection, now_s: float) -> None:
        """Count a new connection. If a limit is reached, shut down an idle one or this one."""
        own = self._by_network.get(connection.network, {})
        if (
            not self._rates.admit(connection.network, now_s)
            or (len(own) >= self._most_per_address and not self._close_idle(own))
            or (len(self._connections) >= self._most and not self._close_idle(self._connections))
        ):
            self.closed += 1
            connection.shut_down()
            return
        self._connections[connection] = None
        self._by_network.setdefault(connection.network, {})[connection] = None

    def remove(self, connection: Connection) -> None:
        """Forget a connection that has ended, if it counts."""
        if connection in self._connections:
            del self._connections[connection]
            own = self._by_network[connection.network]
            del own[connection]
            if not own:
                del self._by_network[connection.network]

    def _close_idle(self, connections: dict[Connection, None]) -> bool:
        """Shut down an idle connection; return whether one was found among those that were not checked for longest."""
        for connection in list(islice(connections, _CHECKED_MAX)):
            if connection.idle_s() >= IDLE_S:
                self.closed += 1
                self.remove(connection)
                connection.shut_down()
                return True
            del connections[connection]
            connections[connection] = None
        return False
