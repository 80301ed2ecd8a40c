"""A simulated cluster of the product's replicas, with a meta group that decides at once.

`ReplicaManager` and everything below it are real, and so are the state and the rows of the meta group. The meta group
is one object that applies commands immediately. Its tables reach nodes late, and some versions never. Messages are
objects in a list, and can be delivered, lost, duplicated and reordered. As with real headers, a message names the
incarnations of its sender and receiver.

A crash clears a node's memory, and the node restarts with another incarnation. If it stores its replicas, it has them
again, and any nodes may fail at once. Else at most one node recovers at a time. So a complete replica of each partition
always exists, and the checks of `ledger` always apply.

In most schedules, partitions are assigned to random other nodes, often again before the last reassignment has ended.
"""

from collections import Counter
from random import Random
from typing import Any, Final, NamedTuple

from gimmal.cluster.meta import command_table, commands, partition_commands
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.table import ALIVE, COMPLETE, Table
from gimmal.replication.replica import Replica
from gimmal.store.keys import GET
from gimmal.store.sessions import CLOSE_SESSION, OPEN_SESSION
from gimmal.types import Incarnation
from tests.harness.cluster.meta_states import Meta
from tests.harness.replicas.stored_log import StoredLog
from tests.sim.replication import plan, request_hooks
from tests.sim.replication.clients import SHARED, Client, Ops, Request
from tests.sim.replication.ledger import Ledger
from tests.sim.replication.node import Node
from tests.sim.replication.row_checks import RowChecks
from tests.sim.replication.trace import Trace, described
from tests.sim.violation import require

_IN_FLIGHT_MAX: Final = 60
_RECENT: Final = 12
_TABLES_KEPT: Final = 6
_RESTARTS_MAX: Final = 200
META: Final = Incarnation("the meta group", 0)


class Packet(NamedTuple):
    """A message in flight. A client has no source, and reaches any process of the node."""

    source: Incarnation | None
    target: Incarnation
    content: Any


class AlterRequest(NamedTuple):
    """A request for other in-sync sets or leaders, in flight to the meta group."""

    number: int
    is_transfer: bool
    changes: tuple[tuple[Any, ...], ...]


class AlterReply(NamedTuple):
    """The reply, with the version of the table that has the decision."""

    number: int
    version: int


class Read(NamedTuple):
    """A read with the number of entries that its partition had acknowledged when it started."""

    replica: Replica
    acknowledged: int


class World:
    """Runs the schedule of a plan. `run` raises `Violation`, or returns counters."""

    def __init__(self, schedule_plan: plan.Plan, trace: Trace | None = None) -> None:
        self.plan = schedule_plan
        self.rng = Random(schedule_plan.seed)
        self.trace = trace
        self.now_s = 0.0
        self.counts: Counter[str] = Counter()
        self.in_flight: list[Packet] = []
        self.names = schedule_plan.names
        self.meta = Meta(self.names, schedule_plan.holders)
        self.meta.count_from_zero()
        self.tables = [self.meta.table]
        self.partitions = range(len(schedule_plan.holders))
        self.ops = Ops()
        self.ledger = Ledger(len(schedule_plan.holders), self.ops)
        self.clients = [Client(name, len(schedule_plan.holders), self.ops) for name in ("one", "two")]
        self.logs = {name: StoredLog() for name in schedule_plan.names} if schedule_plan.stores_replicas else {}
        self.nodes = {name: self._new_node(name, 1) for name in self.names}
        self.row_checks = RowChecks(len(schedule_plan.holders))
        self.recovering: str | None = None
        self.isolated: str | None = None
        self.is_healed = False
        for node in self.nodes.values():
            self.apply_table(node, self.meta.table)

    def _new_node(self, name: str, process_number: int) -> Node:
        me, log, row = Incarnation(name, self.meta.incarnation(name)), self.logs.get(name), self.meta.table.node(name)
        if log is not None and row is not None:
            log.uuid = row.uuid
        return Node(me, process_number, self.plan.log_bytes, self.rng.randrange(-500, 500), log)

    def run(self) -> Counter[str]:
        """Run the phase with faults."""
        actions = {
            plan.WRITE: self._write,
            plan.DELIVER: self._deliver,
            plan.TURN: self._random_turn,
            plan.APPLY_TABLE: self._apply_random_table,
            plan.READ: self._read,
            plan.FENCE: self._fence,
            plan.CRASH: self._crash,
            plan.CRASH_ALL: self._crash_all,
            plan.CUT: self._cut,
            plan.CLOSE: self._close_session,
            plan.AUDIT: self.audit,
            plan.REASSIGN: self._reassign,
            plan.TRANSFER: self.transfer_leaving,
        }
        weights = self.plan.weights
        for name in self.rng.choices(list(weights), list(weights.values()), k=self.plan.steps):
            actions[name]()
        self.audit()
        return self.counts

    def note(self, text: str) -> None:
        if self.trace is not None:
            self.trace.add(self.now_s, text)

    def _random_node(self) -> Node:
        return self.nodes[self.rng.choice(self.names)]

    # -- nodes --------------------------------------------------------------------------------------------------------

    def turn(self, node: Node) -> None:
        """Run a turn of a node, and send its messages."""
        now = node.at(self.now_s)
        node.replica_manager.tick(now)
        confirm_rate = 1.0 if self.is_healed else self.plan.confirm_rate
        has_more = True
        while has_more:
            node.store(now, self.rng, confirm_rate, is_sent=False)
            self._check_node(node)
            for target, message in node.replica_manager.drain(now):
                self.send(Packet(node.me, target, message))
            has_more = node.store(now, self.rng, confirm_rate, is_sent=True)
        if node.pending_request is None:
            node.pending_request = node.replica_manager.alter_queue.take()
            send_rate = 1.0
        else:
            send_rate = 0.1
        if node.pending_request is not None and self.rng.random() < send_rate:
            self.send(Packet(node.me, META, AlterRequest(*node.pending_request)))

    def _random_turn(self) -> None:
        self.now_s += self.rng.expovariate(1 / self.plan.pace_s)
        node = self._random_node()
        if node.is_up:
            self.turn(node)
            if node.log is not None and self.rng.random() < 0.05:
                node.log.copy()

    def _check_node(self, node: Node) -> None:
        """Check the entries that a node has committed, and send its replies to clients."""
        for partition in [number for number in node.seen if number not in node.replica_manager.replicas]:
            del node.seen[partition]
            self.counts["replicas deleted"] += 1
        diverged = node.replica_manager.diverged()
        require(not diverged, "no log diverges", f"{node.me.name} has commits of {diverged} that the leader lacks")
        applied = dict(node.seen)
        self.ledger.check_commits(node.replica_manager, node.seen)
        for replica, ticket, _, result in node.replica_manager.take_committed():
            seq = applied[replica.partition] = applied.get(replica.partition, 0) + 1
            self.ledger.check_result(replica, seq, result)
            self.counts["commits"] += 1
            if ticket is not None:
                self._reply(node, ticket, result)
        confirmed, refused = node.replica_manager.leader_verifier.take()
        for read in confirmed:
            self._reply_to_read(node, read)
        self.counts["reads refused"] += len(refused)

    def _reply(self, node: Node, request: Request, result: Any) -> None:
        request_hooks.on_result(node.memory, request, result)
        if self.rng.random() < 0.7:
            request.client.on_reply(request, result)
            self.counts["replies"] += 1

    def apply_table(self, node: Node, table: Table) -> None:
        """Give a node a newer table."""
        self.note(f"{node.me.name} applies table {table.version}")
        for _, tickets in node.apply_table(table, node.at(self.now_s)):
            self.counts["undecided"] += len(tickets)
        for replica in node.replica_manager.replicas.values():
            self.ledger.check_leader(replica)
        self._check_node(node)

    def _apply_random_table(self) -> None:
        node = self._random_node()
        known = node.table.version if node.table is not None else 0
        tables = [table for table in self.tables if table.version > known and _knows(table, node.me)]
        if node.is_up and tables:
            self.apply_table(node, self.rng.choice(tables))

    # -- messages -----------------------------------------------------------------------------------------------------

    def send(self, packet: Packet) -> None:
        """Send a message. If too many are in flight, the oldest is lost, except after healing."""
        self.in_flight.append(packet)
        if len(self.in_flight) > _IN_FLIGHT_MAX and not self.is_healed:
            del self.in_flight[0]

    def heal(self) -> None:
        """Stop losing messages and cutting off nodes."""
        self.is_healed, self.isolated = True, None

    def _deliver(self) -> None:
        self.now_s += self.rng.expovariate(4 / self.plan.pace_s)
        count = len(self.in_flight)
        if not count:
            return
        random = self.rng.random
        oldest = 0 if random() < 0.1 else max(0, count - _RECENT)
        at = self.rng.randrange(oldest, count)
        packet = self.in_flight[at]
        if self.plan.is_fifo:
            at = next(
                i for i, p in enumerate(self.in_flight) if p.source == packet.source and p.target == packet.target
            )
            packet = self.in_flight[at]
        if random() >= self.plan.duplicates:
            del self.in_flight[at]
        if random() >= self.plan.loss and not self._is_cut(packet):
            self.arrive(packet)

    def _is_cut(self, packet: Packet) -> bool:
        """Return whether a message crosses a partition. Clients reach all nodes."""
        source, target, _ = packet
        return source is not None and self.isolated in (source.name, target.name)

    def _cut(self) -> None:
        """Cut a node off from the others, or heal that."""
        self.isolated = self.rng.choice(self.names) if self.isolated is None else None
        self.counts["cuts"] += self.isolated is not None
        self.note(f"{self.isolated or 'no node'} is cut off")

    def arrive(self, packet: Packet) -> None:
        """Deliver a message if its receiver still exists."""
        source, target, content = packet
        if self.trace is not None:
            name = source.name if source is not None else "client"
            self.note(f"{name} > {target.name}@{target.number} {described(content)}")
        if target is META:
            assert source is not None
            self._decide(source, content)
            return
        node = self.nodes[target.name]
        if not node.is_up or (source is not None and node.me != target):
            return
        if source is None:
            self._on_request(node, content)
        elif type(content) is AlterReply:
            if node.pending_request is not None and node.pending_request.number == content.number:
                node.pending_request = None
                node.replica_manager.on_answer(content.number, content.version, node.at(self.now_s))
        else:
            node.replica_manager.receive(content, source, node.at(self.now_s))
            self.counts[type(content).__name__] += 1
        self._check_node(node)
        if self.is_healed or self.rng.random() < self.plan.turn_after:
            self.turn(node)

    # -- clients ------------------------------------------------------------------------------------------------------

    def _write(self) -> None:
        client = self.rng.choice(self.clients)
        partition = self.rng.choice(self.partitions)
        request = client.attempt(partition, self.rng)
        leader = self.meta.row(partition).leader
        name = leader if leader is not None and self.rng.random() < 0.6 else self.rng.choice(self.names)
        self.send(Packet(None, Incarnation(name, 0), request))

    def _on_request(self, node: Node, request: Request) -> None:
        replica = node.replica_manager.replicas.get(request.partition)
        if replica is None or not _accepts_writes(replica):
            return  # refused; the client retries
        known = request_hooks.known_reply(node.memory, replica, request)
        if known is not request_hooks.NOTHING:
            if known is not request_hooks.SILENCE:
                request.client.on_reply(request, known)
            return
        origin = (request.session, request.number, request.low_watermark)
        command = request.command
        if command == (OPEN_SESSION,):
            command = (OPEN_SESSION, replica.log.last + 1)  # unique, as the random ids of a node
        node.replica_manager.propose(replica, request, origin, command, node.at(self.now_s).unix_ms)

    def _close_session(self) -> None:
        """Let a leader close a session as idle."""
        node = self._random_node()
        for replica in node.replica_manager.replicas.values() if node.is_up else ():
            if _is_served(replica) and replica.engine.sessions.write_sessions:
                session, reply_cache = self.rng.choice(list(replica.engine.sessions.write_sessions.items()))
                command = (CLOSE_SESSION, session, reply_cache.highest)
                node.replica_manager.propose(replica, None, (0, 0, 0), command, node.at(self.now_s).unix_ms)

    def _read(self) -> None:
        """Read from a leader without a lease: the other replicas must confirm its leadership."""
        node = self._random_node()
        for replica in node.replica_manager.replicas.values() if node.is_up else ():
            if not _accepts_writes(replica):
                continue
            read = Read(replica, self.ledger.acknowledged(replica.partition))
            if replica.leader_state is not None and replica.leader_state.required_acks:
                node.replica_manager.confirm(replica, read)
            else:
                self._reply_to_read(node, read)
        self._check_node(node)

    def _reply_to_read(self, node: Node, read: Read) -> None:
        if _is_served(read.replica):
            self.counts["reads"] += 1
            self.ledger.check_read(read.replica, read.acknowledged)
            read.replica.read((GET, SHARED), node.at(self.now_s).unix_ms)

    # -- the meta group -----------------------------------------------------------------------------------------------

    def _decide(self, source: Incarnation, alter_request: AlterRequest) -> None:
        code = partition_commands.TRANSFER_LEADERSHIP if alter_request.is_transfer else partition_commands.ALTER_ISR
        result = self.do(code, source.name, source.number, alter_request.number, alter_request.changes)
        if result == Outcome.DONE:
            self.counts["in-sync requests"] += 1
        self.send(Packet(META, source, AlterReply(alter_request.number, self.meta.state.version)))

    def do(self, *command: Any) -> Outcome:
        """Apply a command to the meta group, and check its effect."""
        result = self.meta.do(*command)
        table = self.meta.table
        if table is not self.tables[-1]:
            before = self.tables[-1]
            self.tables = [*self.tables[1 - _TABLES_KEPT :], table]
            for old, new in zip(before.partitions, table.partitions, strict=True):
                self.counts["elections"] += new.epoch > old.epoch and new.leader is not None
                self.counts["in-sync changes"] += new.in_sync != old.in_sync
                self.counts["reassignments completed"] += old.is_moving and not new.is_moving
            self.row_checks.check(before, table, command)
            if self.trace is not None:
                rows = ", ".join(self.meta.shown(partition) for partition in self.partitions)
                self.note(f"table {table.version} by {command_table.COMMANDS[command[0]].name} {command[1]}: {rows}")
            self.check_candidates()
        return result.outcome

    def check_candidates(self) -> None:
        alive = {node.me: node.replica_manager for node in self.nodes.values() if node.is_up and not node.is_restoring}
        self.ledger.check_candidates(self.meta.table, alive)

    def _fence(self) -> None:
        """Fence a node, failed or not, or unfence one that runs."""
        fenced = [row.name for row in self.meta.table.nodes if row.status != ALIVE]
        leader = self.meta.row(self.rng.choice(self.partitions)).leader
        target = leader if leader is not None and self.rng.random() < 0.3 else self.rng.choice(self.names)
        name = self.rng.choice(fenced) if fenced and self.rng.random() < 0.75 else target
        if name not in fenced:
            self.counts["fences"] += 1
            self.meta_fence(name)
        elif self.nodes[name].is_up:
            self.do(commands.UNFENCE, name, self.meta.incarnation(name))

    def meta_fence(self, name: str) -> None:
        self.do(commands.FENCE, name, self.meta.incarnation(name))

    def _reassign(self) -> None:
        """Assign a partition to other nodes, or cancel its reassignment."""
        partition = self.rng.choice(self.partitions)
        before = self.meta.row(partition)
        kind = self.rng.random()
        if kind < 0.2:
            names = before.replicas
        elif kind < 0.6:
            stay = before.target[1:] if kind < 0.4 else before.target[:-1]
            names = (*stay, self.rng.choice([name for name in self.names if name not in stay]))  # one is replaced
        else:
            names = tuple(self.rng.sample(self.names, self.rng.choice(self.plan.replicas)))
        self.do(partition_commands.REASSIGN, ((partition, before.version, names),))
        row = self.meta.row(partition)
        self.counts["reassignments"] += row != before
        self.counts["epochs for returning replicas"] += row.epoch != before.epoch

    def transfer_leaving(self) -> None:
        """Let leaders that a reassignment removes transfer their leadership, as the autopilot suggests it."""
        for partition in self.partitions:
            row = self.meta.row(partition)
            if row.leader is None or row.leader not in row.removing:
                continue
            node = self.nodes[row.leader]
            replica = node.replica_manager.replicas.get(partition) if node.is_up else None
            names = [member.name for member in row.in_sync if member.name in row.target]
            is_current = replica is not None and replica.view is not None and replica.view.version == row.version
            if replica is not None and is_current and names and _is_served(replica):
                self.counts["leadership transfers"] += 1
                node.replica_manager.transfer_leadership(replica, self.rng.choice(names))
                self.turn(node)

    def _crash(self) -> None:
        node = self._random_node()
        if not node.is_up:
            self.restart(node)
        elif self._may_crash(node) and node.process_number < _RESTARTS_MAX:
            others = [other for other in self.nodes.values() if other is not node and other.is_up]
            self._kill(node)
            if node.log is not None and not self.counts["older copies"] and self.rng.random() < 0.2:
                self.counts["older copies"] += node.log.revert()
            if node.log is not None and self.rng.random() < 0.4:
                for other in self.rng.choice((others, others[:1])):
                    self._kill(other)

    def _crash_all(self) -> None:
        """Crash all nodes in one step, as a power cut does, and restart most of them at once, in any order.

        After single crashes, nodes return so late that few schedules commit again before the faults end.
        """
        nodes = list(self.nodes.values())
        if any(node.process_number >= _RESTARTS_MAX for node in nodes):
            return
        self.counts["crashes of all nodes"] += 1
        for node in nodes:
            if node.is_up:
                self._kill(node)
        for node in self.rng.sample(nodes, len(nodes) - self.rng.choice((0, 0, 1))):
            self.restart(node)

    def _kill(self, node: Node) -> None:
        self.counts["crashes"] += 1
        self.note(f"{node.me.name} crashes")
        node.is_up = False
        if node.log is not None:
            node.log.end_process(self.rng)
        self.recovering = node.me.name

    def _may_crash(self, node: Node) -> bool:
        """Return whether a node may crash: the previous one that did must be in sync wherever it has a replica.

        Partitions that have replaced it must have two complete replicas again.
        """
        if self.recovering is None or self.recovering == node.me.name or node.log is not None:
            return True
        other = self.nodes[self.recovering]
        return all(
            other.is_up and other.me in row.in_sync
            if other.me.name in row.assigned
            else len(row.in_sync) + len(row.eligible) > 1
            for row in self.meta.table.partitions
        )

    def restart(self, node: Node) -> None:
        """Restart a node with another incarnation, and with the replicas that it has stored."""
        name, process_number = node.me.name, node.process_number + 1
        row = self.meta.table.node(name)
        assert row is not None
        if row.status == ALIVE:  # nodes that have failed together are fenced together
            failed = [row for row in self.meta.table.nodes if row.status == ALIVE and not self.nodes[row.name].is_up]
            self.do(commands.FENCE, *(field for row in failed for field in (row.name, row.incarnation)))
        restored = ((((node.log.uuid, COMPLETE),), node.log.ends(), 0),) if node.log is not None else ()
        self.do(commands.REGISTER, request_hooks.registration(name, process_number), *restored)
        self.nodes[name] = self._new_node(name, process_number)
        self.note(f"{name} is back as {self.nodes[name].me}")
        require(self.nodes[name].me != node.me, "one incarnation per process", f"{name} is {node.me} again")

    # -- audits -------------------------------------------------------------------------------------------------------

    def audit(self) -> None:
        """Run the checks that must always hold."""
        self.check_candidates()
        for node in self.nodes.values():
            for replica in node.replica_manager.replicas.values() if node.is_up else ():
                self.ledger.check_state(replica)


def _is_served(replica: Replica) -> bool:
    """Return whether a node would serve the partition: see `OperationHandler.serve`."""
    return replica.is_ready and replica.leader_state is not None and not replica.leader_state.transferee


def _accepts_writes(replica: Replica) -> bool:
    return _is_served(replica) and replica.leader_state is not None and replica.leader_state.can_commit


def _knows(table: Table, me: Incarnation) -> bool:
    row = table.node(me.name)
    return row is not None and row.incarnation == me.number
