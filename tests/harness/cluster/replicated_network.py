"""Three nodes, each with a replica of every partition, on the simulated network of `fake_network`.

A `Trio` is a `World` whose nodes replicate and keep their data when the table changes. The test replaces the meta
group: `with_leaders` and `without` return new tables, and `become` applies one. No ISR changes otherwise.
"""

from dataclasses import replace

from gimmal.cluster.table import FENCED, Table
from gimmal.node.data.memory import MemoryLimits
from gimmal.store.key_state import VERSION_BYTES
from gimmal.store.sessions import CLOSE_SESSION
from gimmal.types import Incarnation
from gimmal.wire import limits
from gimmal.wire.codec import integer_of
from tests.harness.cluster.fake_network import PARTITIONS, FakeClient, World, three_nodes
from tests.harness.cluster.plane_turns import new_plane


def three_replicas(partitions: int = PARTITIONS) -> Table:
    table = three_nodes(partitions)
    members = tuple(Incarnation(row.name, row.incarnation) for row in table.nodes)
    names = tuple(member.name for member in members)
    rows = tuple(row._replace(replicas=names, in_sync=members) for row in table.partitions)
    return replace(table, partitions=rows)


class Trio(World):
    """Three nodes, each with a replica of every partition."""

    def __init__(
        self, seed: int = 1, table: Table | None = None, memory: dict[str, MemoryLimits] | None = None
    ) -> None:
        self.memory = memory or {}  # by the name of the node
        super().__init__(seed, table or three_replicas())
        self.run(0.1)  # every leader's no-op commits

    def become(self, table: Table, names: tuple[str, ...] | None = None) -> None:
        """Apply a newer table on nodes, by default on all. They keep their data."""
        if table.version >= self.table.version:
            self.table = table
        for row in table.nodes:
            address = row.networks[0][1].client
            if names is None or row.name in names:
                core = self.cores.get(address)
                if core is None:
                    memory = self.memory.get(row.name)
                    core = self.cores[address] = new_plane(row.name, memory, self.rng, self.instant())
                if core.table is None or core.table.version < table.version:
                    core.adopt(table, row.incarnation, self.instant())
                    self.settle(address, core)

    # -- tables -------------------------------------------------------------------------------------------

    def with_leaders(self, leaders: dict[int, str]) -> Table:
        """Return the next table, with other leaders from the ISRs."""
        version = self.table.version + 1
        rows = list(self.table.partitions)
        for partition, name in leaders.items():
            row = rows[partition]
            assert name in [member.name for member in row.in_sync]
            rows[partition] = row._replace(
                leader=name, epoch=row.epoch + 1, version=row.version + 1, changed_at=version
            )
        return replace(self.table, version=version, partitions=tuple(rows))

    def without(self, name: str) -> Table:
        """Return the next table, in which a node is fenced."""
        version = self.table.version + 1
        rows = list(self.table.partitions)
        for partition, row in enumerate(rows):
            in_sync = tuple(member for member in row.in_sync if member.name != name)
            leader, epoch = row.leader, row.epoch
            if leader == name:
                leader, epoch = in_sync[partition % len(in_sync)].name, epoch + 1
            rows[partition] = row._replace(
                leader=leader, epoch=epoch, version=row.version + 1, in_sync=in_sync, changed_at=version
            )
        nodes = [
            row._replace(status=FENCED, changed_at=version) if row.name == name else row for row in self.table.nodes
        ]
        return replace(self.table, version=version, partitions=tuple(rows), nodes=tuple(nodes))

    def kill(self, name: str, noticed_after_s: float = 0.3) -> None:
        """Stop a node. After `noticed_after_s`, the other nodes have a table without it, but clients do not."""
        address = next(row.networks[0][1].client for row in self.table.nodes if row.name == name)
        del self.cores[address]
        others = tuple(row.name for row in self.table.nodes if row.name != name)
        self.post(noticed_after_s, lambda: self.become(self.without(name), others))

    def close_sessions(self, key: str) -> None:
        """Close all write sessions of a partition, as its leader does when they expire."""
        core = self.cores[self.leader_address(key)]
        replica = core.serving.replica_manager.replicas[self.partition(key)]
        if replica.is_ready:
            for session, number in list(replica.engine.sessions.idle_since(limits.INTEGER_MAX)):
                command = (CLOSE_SESSION, session, number)
                core.serving.replica_manager.propose(replica, None, (0, 0, 0), command, self.instant().unix_ms)
            self.settle(self.leader_address(key), core)

    # -- state --------------------------------------------------------------------------------------------

    def value(self, key: str) -> int:
        """Return the committed value of a counter on its leader; 0 if the key does not exist."""
        replica = self.cores[self.leader_address(key)].serving.replica_manager.replicas[self.partition(key)]
        record = replica.engine.keys.records.get(key.encode())
        return integer_of(record[VERSION_BYTES:]) or 0 if record is not None else 0


def client_with_counters(trio: Trio, *keys: str) -> FakeClient:
    """Return a client that has incremented each key once."""
    client = trio.connect()
    outcomes = [client.incr(key) for key in keys]
    trio.run(0.5)
    assert [outcome.result() for outcome in outcomes] == [1] * len(keys)
    client.requests.clear()
    return client
