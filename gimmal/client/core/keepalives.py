"""Decides which nodes get the keepalives of a consumer. `gimmal.client.net.keepalive` sends and receives.

Keepalives go to all nodes with replicas of the partitions in which the client holds messages or waits for some, because
each may be the next leader. An idle client continues to send them, because a node cannot tell the end of a connection
from a crash.

Replicas move, and a new leader waits only 5 s for a keepalive. The `ClientCore` may not notice a move at all: it makes
no call while a handler works, and cannot run while its event loop is blocked. So the keepalives follow the cluster
table on their own, and offer each table that they fetch to the core.

- A node with a newer table than a keepalive names *announces* it in a reply. The client then fetches the changes.
- A node may stop before it has announced that its replicas have moved. So while no replica of a partition is reachable,
  the client asks all other nodes and its seeds for the table.

A lost message needs no timer, because the next round of keepalives repeats what has caused it. Times are monotonic
seconds. Details: `docs/explanation/client.md#keepalives`.
"""

import math
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING

from gimmal.client.core.machine import ClientCore
from gimmal.client.parameters import KEEPALIVE_INTERVAL_S, KEEPALIVE_REPLY_WAIT_S
from gimmal.cluster.table import ALIVE, Table
from gimmal.errors import RemoteProtocolError
from gimmal.wire.messages import Disconnect, FetchTable, KeepAlive, Message, TableRows

if TYPE_CHECKING:
    from random import Random


class Keepalives:
    """The keepalives of one client, which it sends in *rounds*.

    - `table`: the newest that the core has had, or a node has sent.
    - `addresses`: those that need a connection.
    - `due_at`: when to pass on the replies so far, and to call `tick`. The caller need not wait for its sockets.

    It may run in another thread than the core, of which it uses only what any thread may use. It keeps no reference
    to the core, so that a client can be garbage-collected.
    """

    def __init__(self, rng: "Random", every_s: float = KEEPALIVE_INTERVAL_S) -> None:
        self.table: Table | None = None
        self.addresses: list[str] = []
        self.due_at = -math.inf
        self._round_at = -math.inf
        self._rng = rng
        self._every_s = every_s
        self._incarnation_by_address: dict[str, int] = {}  # of the nodes that get keepalives; 0 if it is unknown
        self._is_table_new = False  # whether `table` has arrived since the last tick
        self._needs_whole_table = False
        self._announced: dict[str, int] = {}  # by address; each announcement causes one request at most
        self._has_asked = False  # for an announced table, in this round
        self._unreachable: set[str] = set()  # found in this round

    def is_from_expected_node(self, address: str, message: Message) -> bool:
        """Return whether a message is from the process for which the keepalives to its address are meant."""
        is_ours = self.table is not None and message.cluster == self.table.cluster
        return is_ours and self._incarnation_by_address.get(address, 0) in (0, message.source)

    def receive(self, address: str, message: Message) -> None:
        """Handle a message from a node. Call `tick` afterwards."""
        table = self.table
        if table is None or message.cluster != table.cluster:
            self.on_unreachable(address)  # whoever has replied there knows nothing of our tables
        elif isinstance(message, TableRows) and message.table is not None:
            try:
                self.table, self._needs_whole_table = table.updated(message.table), False
            except RemoteProtocolError:  # changes may not fit after the meta group has lost decisions
                self._needs_whole_table = True
            self._is_table_new = self._is_table_new or self.table is not table
        else:
            self._announced[address] = message.table_version

    def on_unreachable(self, address: str) -> None:
        """Note that the keepalives do not reach a node in this round. A node that is merely slow does not count."""
        self._unreachable.add(address)

    def tick(
        self, core: ClientCore, client: bytes, find_partitions: Callable[[], Collection[int]], now: float
    ) -> list[tuple[str, Message]]:
        """Update `addresses`, and return the messages to send now, each with the address of its node.

        `find_partitions` returns those in which the client holds messages or waits for some.
        """
        table = self.table = _newest(core.table, self.table)
        if table is None:
            self.due_at = now + self._every_s
            return []
        is_round, earlier = now >= self._round_at, self._incarnation_by_address
        if self._is_table_new:
            core.offer_table(table)
        asked: list[str] = []
        if is_round or self._is_table_new:
            self._is_table_new = False
            partitions = find_partitions()
            self._choose_receivers(core, table, partitions)
            asked = self._informants(core, table, partitions) if is_round else []
            self.addresses = [*self._incarnation_by_address, *asked]
        if is_round:
            self._round_at, self._has_asked, self._unreachable = now + self._every_s, False, set()
        outbox: list[tuple[str, Message]] = [
            (address, KeepAlive(table.cluster, 0, incarnation, table.version, client))
            for address, incarnation in self._incarnation_by_address.items()
            if is_round or address not in earlier
        ]
        for address in (*asked, *self._take_announcer(table)):
            outbox.append((address, FetchTable(table.cluster, 0, 0, 0 if self._needs_whole_table else table.version)))
        expects_replies = bool(outbox) or self._has_asked
        self.due_at = min(self._round_at, now + KEEPALIVE_REPLY_WAIT_S) if expects_replies else self._round_at
        return outbox

    def disconnects(self, client: bytes) -> list[tuple[str, Message]]:
        """Return the last messages of a client that closes."""
        table = self.table
        if table is None:
            return []
        message = Disconnect(table.cluster, 0, 0, table.version, client)
        return [(address, message) for address in self._incarnation_by_address]

    def _choose_receivers(self, core: ClientCore, table: Table, partitions: Collection[int]) -> None:
        """Add the nodes that may lead the partitions now or next, and drop those that have left the cluster."""
        book = core.address_book
        rows = sorted(table.nodes, key=lambda row: row.incarnation)  # the latest node at an address counts
        known = dict.fromkeys((*book.seeds, *book.on_trial), 0)
        known.update({book.address_of(row): row.incarnation for row in rows})
        addresses = [address for address in self._incarnation_by_address if address in known]
        if partitions:
            addresses += _addresses_of_replicas(core, table, partitions)
        self._incarnation_by_address = {address: known.get(address, 0) for address in addresses}

    def _informants(self, core: ClientCore, table: Table, partitions: Collection[int]) -> list[str]:
        """Return the other nodes and seeds, if no node that gets keepalives can report where a partition is now."""
        unreachable, book = self._unreachable, core.address_book
        if not unreachable or not any(
            unreachable.issuperset(_addresses_of_replicas(core, table, (partition,))) for partition in partitions
        ):
            return []
        addresses = [*(book.address_of(row) for row in table.nodes if row.status == ALIVE), *book.seeds]
        return [address for address in _distinct(addresses) if address not in self._incarnation_by_address]

    def _take_announcer(self, table: Table) -> list[str]:
        """Return a node that has announced the newest table, at most once in a round.

        A node's later announcements wait behind the table that it sends. So a slow node is not asked more often.
        """
        if self._has_asked or not self._announced:
            return []
        newer = {at: version for at, version in self._announced.items() if version > table.version}
        addresses = [address for address in self.addresses if address in newer]
        self._announced, self._has_asked = {}, bool(addresses)
        self._rng.shuffle(addresses)  # so that many clients do not ask the same node
        return [max(addresses, key=newer.__getitem__)] if addresses else []


def _newest(of_core: Table | None, fetched: Table | None) -> Table | None:
    """Return the later of two tables. The core alone decides to which cluster the client belongs."""
    if of_core is None or fetched is None or of_core.cluster != fetched.cluster:
        return of_core
    return fetched if fetched.version > of_core.version else of_core


def _addresses_of_replicas(core: ClientCore, table: Table, partitions: Iterable[int]) -> list[str]:
    """Return the addresses of all nodes that have replicas of partitions or get one, failed nodes included.

    A failed node may be back and lead before this client has the newer table. Likewise, it may not know yet which node
    is behind a forwarded port now, so with forwarded nodes all seeds count.
    """
    book = core.address_book
    names = {name for partition in partitions for name in table.partitions[partition].assigned}
    addresses = [book.address_of(row) for row in table.nodes if row.name in names]
    if book.forwarded:
        addresses.extend(book.seeds)
        # A seed may be a load balancer, which has only been faster than the advertised address.
        addresses += [at for at, link in core.links.items() if at in book.on_trial and not link.other_cluster]
    return _distinct(addresses)


def _distinct(addresses: list[str]) -> list[str]:
    """Return each address once. A node that is not in the client's network has none."""
    return [address for address in dict.fromkeys(addresses) if address]
