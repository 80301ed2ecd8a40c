"""The client's routing table: the connection (`Link`) to each node, and the leader and epoch of each partition.

Operations go to the partition's leader. Reads with `consistency="any"` take turns among its replicas (`any_link`).
"""

from collections.abc import Collection, Iterable
from typing import Final

from gimmal.cluster.table import ALIVE, DAMAGED, PartitionRow, Table
from gimmal.errors import ConfigError
from gimmal.types import Operation


class Link:
    """The connection to one node, since `opened_at`. Operations wait in `queue` until the socket is writable.

    `is_watched` is set while the node may delay a reply: then the client must notice a lost connection.
    `name_error` says why the host name of the address does not resolve; else it is empty.
    """

    __slots__ = (
        "address",
        "deadline",
        "flow_token",
        "incarnation",
        "is_ready",
        "is_watched",
        "name_error",
        "opened_at",
        "queue",
    )

    def __init__(self, address: str, now: float) -> None:
        self.address = address
        self.opened_at = now
        self.incarnation = 0
        self.is_ready = False
        self.is_watched = False
        self.name_error = ""
        self.queue: list[Operation] = []
        self.flow_token = 0
        self.deadline = 0.0  # the latest of those in `queue`


NOWHERE: Final = ""
"""The address of the link for partitions without a leader. It has no socket."""


class Routes:
    """All links, and the route of each partition. Seeds always have a link: they can be asked for a table.

    `links` is replaced, never changed. The owner of the sockets compares its identity to notice a change.
    """

    def __init__(self, seeds: Iterable[str], network: str | None, now: float) -> None:
        self._seeds = tuple(seeds)
        self._network = network
        self._nowhere = Link(NOWHERE, now)
        self.links: dict[str, Link] = {address: Link(address, now) for address in self._seeds}
        self.by_partition: list[tuple[Link, int]] = []  # the link to its leader, and its epoch
        self._node_name_by_address: dict[str, str] = {}
        self._table: Table | None = None
        self._link_by_name: dict[str, Link] = {}  # of alive nodes
        self._links_by_partition: dict[int, tuple[Link, ...]] = {}  # to its replicas, filled on demand

    @property
    def network(self) -> str:
        """The named address set by which this client reaches nodes; empty before there is a table."""
        return self._network or ""

    def add_seed(self, address: str, now: float) -> None:
        """Add a seed, and a link to it."""
        if address not in self._seeds:
            self._seeds += (address,)
            self.links = {address: Link(address, now), **self.links}

    def all_links(self) -> list[Link]:
        """Return every link with a queue, including the one for partitions without a leader."""
        return [*self.links.values(), self._nowhere]

    def leader_link(self, partition: int) -> Link:
        """Return the link to the leader of a partition; that to `NOWHERE` if it has none."""
        link, _ = self.by_partition[partition]
        return link

    def any_link(self, partition: int, turn: int) -> Link:
        """Return the link to a replica of a partition: another one each turn, if possible one that is writable."""
        links = self._replicas(partition)
        for offset in range(len(links)):
            link = links[(turn + offset) % len(links)]
            if link.is_ready:
                return link
        return self.leader_link(partition)

    def replicas(self, partition: int) -> int:
        """Return the number of replicas that this client can reach."""
        return len(self._replicas(partition))

    def _replicas(self, partition: int) -> tuple[Link, ...]:
        links = self._links_by_partition.get(partition)
        if links is None:
            assert self._table is not None, "partitions come with a table"
            names = self._table.partitions[partition].replicas
            links = tuple(self._link_by_name[name] for name in names if name in self._link_by_name)
            self._links_by_partition[partition] = links
        return links

    def addresses_of_replicas(self, partitions: Iterable[int]) -> list[str]:
        """Return the addresses of all nodes that have replicas of partitions or get one, failed nodes included.

        A failed node may be back and lead before this client has the newer table. Any thread may call this.
        """
        table = self._table
        if table is None or self._network is None:
            return []
        names = {name for partition in partitions for name in table.partitions[partition].assigned}
        rows = [row for row in table.nodes if row.name in names]
        return [addresses.client for row in rows if (addresses := row.addresses(self._network)) is not None]

    def describe_missing_majority(self) -> str:
        """Return how many voters are reachable, if some node is and most voters are not; else an empty text."""
        table = self._table
        if table is None or not any(link.is_ready for link in self.links.values()):
            return ""
        links = [self._link_by_name.get(row.name) for row in table.nodes if row.voter in table.voters]
        reachable, voters = sum(link is not None and link.is_ready for link in links), len(table.voters)
        return "" if reachable > voters // 2 else f"this client reaches only {reachable} of {voters} voters"

    def describe_node(self, address: str) -> str:
        """Return the name, if known, and the address of a node, for error texts."""
        name = self._node_name_by_address.get(address)
        return f"node {name} at {address}" if name else address

    def describe_leader(self, partition: int) -> str:
        """Return the leader of a partition, or the reason why it has none, for error texts."""
        link, _ = self.by_partition[partition]
        if link is self._nowhere:
            return self._why_no_leader(partition)
        return self.describe_node(link.address)

    def _why_no_leader(self, partition: int) -> str:
        table = self._table
        assert table is not None, "partitions come with a table"
        row = table.partitions[partition]
        if row.leader is not None:
            return f"its leader {row.leader} has no address in network {self._network!r}"
        candidates = [member.name for member in (*row.in_sync, *row.eligible)]
        if row.returned:
            names = ", ".join(replica.name for replica in row.returned)
            if not candidates and all(replica.state == DAMAGED for replica in row.returned):
                return (
                    f"no leader: the log on {names} is damaged or cut. To continue with the writes that are left, run "
                    "`gimmal recover --accept-loss`"
                )
            return f"no leader: its replicas on {names} wait for those on other nodes. `gimmal recover` says more"
        if not candidates:
            return f"no leader: its data was lost with nodes {', '.join(row.replicas)}"
        if len(candidates) == 1:
            return f"no leader: its only replica is on failed node {candidates[0]}"
        return f"no leader: its replicas are on failed nodes {', '.join(candidates)}"

    def adopt(self, table: Table, now: float) -> list[Operation]:
        """Route by a new table; return the operations that were queued, to be routed again.

        Raises:
            ConfigError: no node has an address in the client's network.
        """
        if self._network is None or not self.by_partition:
            self._network = self._choose_network(table)
        self._table = table
        links = {address: self.links.get(address) or Link(address, now) for address in self._seeds}
        link_by_name: dict[str | None, Link] = {}
        self._node_name_by_address, self._link_by_name, self._links_by_partition = {}, {}, {}
        for row in sorted(table.nodes, key=lambda row: row.status == ALIVE):  # alive nodes come last
            addresses = row.addresses(self._network)
            if addresses is None or (row.status != ALIVE and addresses.client not in self.links):
                continue
            address = addresses.client
            link = links.get(address) or self.links.get(address) or Link(address, now)
            link.incarnation = row.incarnation
            links[address] = link_by_name[row.name] = link
            if row.status == ALIVE:
                self._link_by_name[row.name] = link
            self._node_name_by_address[address] = row.name
        queued: list[Operation] = []
        for link in self.all_links():
            queued += link.queue
            link.queue = []
        if links.keys() != self.links.keys():
            self.links = links
        self.by_partition = [
            (link_by_name.get(_node_to_ask(row, link_by_name), self._nowhere), row.epoch) for row in table.partitions
        ]
        return queued

    def _choose_network(self, table: Table) -> str:
        known = list(dict.fromkeys(name for row in table.nodes for name, _ in row.networks))
        if self._network is not None:
            if self._network not in known:
                raise ConfigError(f"no node has an address in network {self._network!r}; known: {', '.join(known)}")
            return self._network
        for row in table.nodes:
            for name, addresses in row.networks:
                if addresses.is_seed(self._seeds):
                    return name
        return known[0]


def _node_to_ask(row: PartitionRow, known: Collection[str | None]) -> str | None:
    """Return the leader of a partition; if its data is lost, any of its nodes, which refuses with DATA_LOST."""
    if row.leader is None and row.is_lost:
        return next((name for name in row.replicas if name in known), None)
    return row.leader
