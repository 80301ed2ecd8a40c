"""Executes the operations of clients on the replicas of one incarnation. It contains no protocol rules.

A partition is served when the table names this node as its leader, the replica knows what is committed, and no
leadership transfer has begun. Components that only a leader needs (expiry, eviction, the queue dispatcher and the
broadcaster) start and stop together with the partition. A leader without a lease still serves.

- A read is answered from committed state: at once under a lease, else when the followers have confirmed the leader.
  The same holds for publishing.
- A write is proposed to the log and answered when it has committed.
- While this node leads a partition and does not yet know what is committed, operations wait (`Purgatory`).
- Operations on keys that a transaction has locked wait there too (`LockWaits`).
- A follower refuses operations with MOVED, except reads under leader epoch 0: those accept stale data.

After each commit expiry, eviction and queues see the command, and may propose others, such as EXPIRE and EVICT.
"""

import math
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from gimmal.cluster.lease import LEASE_S
from gimmal.cluster.table import Table
from gimmal.hashing import SLOTS, key_slot
from gimmal.node.clients import Caller, Replies, WriteTicket
from gimmal.node.cluster_clock import HybridClock
from gimmal.node.data.admission import Admission
from gimmal.node.data.expiry import Expiry, expire_if_due
from gimmal.node.data.group_work import PORTIONED, GroupWork
from gimmal.node.data.memory import MemoryLimiter, MemoryLimits
from gimmal.node.data.partition_states import partition_states, unassigned_states
from gimmal.node.data.publisher import Publisher
from gimmal.node.data.refusals import Refusals
from gimmal.node.data.scans import DigestResponder, Scanner, StateReaders
from gimmal.node.data.sessions import IdleSessions
from gimmal.node.data.watches import Watches
from gimmal.node.pubsub.broadcaster import Broadcaster
from gimmal.node.purgatory import FREE_MEMORY, GROUP_WORK, NEXT_TURN, Purgatory
from gimmal.node.queues.dispatcher import QueueDispatcher, QueueProposal
from gimmal.node.queues.wait_queue import WaitingRequest
from gimmal.node.transactions.leader import TransactionLeader
from gimmal.replication import controlled_shutdown
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import AbandonedProposals, ReplicaManager
from gimmal.store import keys as kv
from gimmal.store.channels import PUBLISH
from gimmal.store.engine import READ_STATE
from gimmal.store.keys import Keys, Refused
from gimmal.store.members import REMOVE_RANGE
from gimmal.store.memory import MemoryUsage
from gimmal.store.queues import Queues
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.replay import CREATE_GROUP_SINCE
from gimmal.store.queues.schedules import FIRE, without_message
from gimmal.store.sessions import OPEN_SESSION, Sessions
from gimmal.store.transactions import commands as transactions
from gimmal.types import Command, Incarnation, Instant, Operation, Origin
from gimmal.wire import commands, limits
from gimmal.wire.commands import COMMANDS, Kind
from gimmal.wire.messages import Refusal
from gimmal.wire.peer_messages import ChannelsLastSent, ConsumersLastSeen, PeerMessage, TransactionCommands

if TYPE_CHECKING:
    from random import Random

_EXPIRIES_PER_TICK: Final = 512
_CHECK_WALL_CLOCK_S: Final = 1.0
"""Expiry is due by the wall clock, and the timer runs by another one. So the timer never waits longer than this."""

_RETRY_WRITES_EVERY_S: Final = 0.01
"""Interval at which writes that wait for free memory, or for other writes, are checked."""

_NO_ORIGIN: Final = (0, 0, 0)
"""The session, number and floor of a command that no client has sent."""

_CREATING_A_GROUP: Final = frozenset([queue_commands.CREATE_GROUP, CREATE_GROUP_SINCE])
_NEEDING_MORE: Final = (_CREATING_A_GROUP | queue_commands.MAKING_READY | PORTIONED).union(
    [kv.DELETE_PREFIX, REMOVE_RANGE, OPEN_SESSION, transactions.PREPARE, transactions.COMMIT]
)

_TOO_MANY_SCANS: Final = "the limit of scans in one turn is reached; retry"
_TOO_MANY_WRITES: Final = "too many writes wait for followers or the disk; retry"
_TOO_MANY_DELAYED: Final = "the new leader is not ready and its queue of delayed operations is full; retry"


class WaitingRead:
    """The ticket of a read that waits for an EXPIRE to commit, or for followers to confirm the leader."""

    __slots__ = ("caller", "operation")

    def __init__(self, caller: Caller, operation: Operation) -> None:
        self.caller = caller
        self.operation = operation


Ticket: TypeAlias = WriteTicket | WaitingRead | WaitingRequest | None
"""What waits in the log for a command to commit. None: no client waits for it."""


class OperationHandler:
    """The replicas of one incarnation, and the operations on them. Results leave through `replies`."""

    def __init__(
        self,
        replica_manager: ReplicaManager,
        *,
        memory_limits: MemoryLimits,
        replies: Replies,
        counters: Counter[str],
        clock: HybridClock,
        broadcaster: Broadcaster,
        rng: "Random",
    ) -> None:
        self.me = replica_manager.me
        self.replica_manager = replica_manager
        self._replies = replies
        self._refuse = Refusals(self.me.name, replies, counters)
        self._counters = counters
        self._clock = clock
        self._broadcaster = broadcaster
        self._rng = rng

        self.now = Instant(0.0, 0)  # `DataPlane` sets it before each call
        self.lease_until_s = -math.inf
        self.is_leaving = False  # the node transfers all leaderships that another node can take
        self.is_open = False  # False while the node is not registered
        self.table: Table | None = None  # the last one that was applied
        self._slots_per_partition = SLOTS

        # These four have the same partitions: only `serve` and `stop_serving` change them. The components below keep
        # references to them, so they are never replaced.
        self.served: Final[dict[int, Replica]] = {}
        self._keys: Final[dict[int, Keys]] = {}
        self._sessions: Final[dict[int, Sessions]] = {}
        self._queues: Final[dict[int, Queues]] = {}

        memory_usage = replica_manager.memory_usage or MemoryUsage()
        self.memory = MemoryLimiter(memory_limits, memory_usage, self._keys, self.me.name)
        self._group_work = GroupWork()
        self.queue_dispatcher = QueueDispatcher(self._queues, replies, self._admit_work)
        self.digest_responder = DigestResponder(replica_manager)
        self.watches = Watches(self._keys, replies)
        self._purgatory = Purgatory(replies.memory.delayed)
        self._admission = Admission(self.memory, self._group_work, self.served, self._purgatory, self._refuse)
        self._publisher = Publisher(broadcaster, self.served, self._purgatory, replies, self._refuse)
        self._expiry = Expiry(self._keys)
        self._transactions = TransactionLeader(
            self.me.name, self.served, self._purgatory, replies, self._expiry.on_unlocked
        )
        self.coordinator, self._lock_waits = self._transactions.coordinator, self._transactions.lock_waits
        self._claims = self._lock_waits.claims  # each write looks whether it is empty
        self._is_continuing = False  # whether `_continue_transactions` runs
        self._idle_sessions = IdleSessions(self._sessions)
        self._scanner = Scanner(self.served)
        self._state_readers = StateReaders()
        self._proposals: list[Iterator[QueueProposal]] = []  # of the queue dispatcher; the last one runs first

    # -- the table ----------------------------------------------------------------------------------------------

    def apply_table(self, table: Table) -> None:
        """Apply a newer table that names this incarnation, and run the delayed operations of partitions now served."""
        now = self.now
        was_open, self.is_open = self.is_open, True
        self._slots_per_partition = self._broadcaster.slots_per_partition = SLOTS // len(table.partitions)
        before, self.table = self.table, table
        self._refuse.table = table
        started = []
        for partition, state in partition_states(table, self.me, before):
            if state is None:
                self._stop_and_refuse(partition, self.replica_manager.unassign(partition, now))
                continue
            for replica, tickets in self.replica_manager.apply_state(partition, state, now):
                self._refuse_undecided(replica, tickets)
            replica = self.replica_manager.replicas[partition]
            if replica.leader_state is None:
                self._stop_and_refuse_delayed(partition)
            elif self.serve(replica):
                started.append(partition)
        for partition, state in unassigned_states(table, self.me, self.replica_manager.untrusted()):
            self.replica_manager.keep_unassigned(partition, state, now)
        if not was_open:  # the registration may have been confirmed: the replicas are still those of this incarnation
            self.replica_manager.alter_queue.on_lost()
            started += [number for number, replica in self.replica_manager.replicas.items() if self.serve(replica)]
        self.replica_manager.on_table(table.version, now)
        for partition in started:
            self._run_delayed(partition)
        self._take_committed()

    def suspend(self) -> None:
        """Serve no partition until the next `apply_table`: the node is not registered."""
        self.is_open = False
        for partition in list(self.served):
            self.stop_serving(partition)

    def end(self) -> None:
        """Drop all replicas, and refuse the operations that wait for them: the incarnation has ended."""
        for partition in list(self.replica_manager.replicas):
            self._stop_and_refuse(partition, self.replica_manager.drop(partition))
        for condition in (FREE_MEMORY, GROUP_WORK, NEXT_TURN):
            for delayed in self._purgatory.take(condition):
                number, partition, _, _, _, _ = delayed.operation
                self._refuse.moved(delayed.caller, number, partition)

    # -- one partition ------------------------------------------------------------------------------------------

    def serve(self, replica: Replica) -> bool:
        """Serve the partition of a replica if it is a leader that is ready, else stop; return whether this is new."""
        partition = replica.partition
        leader_state = replica.leader_state
        if leader_state is None or not replica.is_ready or leader_state.transferee:
            self.stop_serving(partition)
            return False
        self._broadcaster.lead(partition, replica.epoch, leader_state.first_version)
        if partition in self.served:
            return False
        self.served[partition] = replica
        self._clock.raise_to(replica.log.now_ms)
        self._keys[partition] = replica.engine.keys
        self._sessions[partition] = replica.engine.sessions
        self._queues[partition] = replica.engine.queues
        self._expiry.on_led(partition)
        self.memory.on_led(partition)
        self.coordinator.on_led(partition)
        self.queue_dispatcher.on_led(partition, replica.epoch)
        return True

    def stop_serving(self, partition: int) -> None:
        """Stop serving a partition. Its waiting consumers and watches are refused with MOVED."""
        if self.served.pop(partition, None) is not None:
            for watch in self.watches.on_not_led(partition):
                self._refuse.moved(watch.caller, watch.number, partition)
            del self._keys[partition], self._sessions[partition], self._queues[partition]
            self._broadcaster.stop_leading(partition)
            for caller, operation, _ in self._transactions.on_not_led(partition):
                self._refuse.moved(caller, operation[0], partition)
            for request in self.queue_dispatcher.on_not_led(partition):
                self._refuse.moved(request.caller, request.operation_number, partition)

    def _stop_and_refuse_delayed(self, partition: int) -> None:
        """Stop serving a partition that has another leader, and refuse its delayed operations."""
        self.stop_serving(partition)
        for caller, operation, _ in self._purgatory.take(partition):
            self._refuse.moved(caller, operation[0], partition)

    def _stop_and_refuse(self, partition: int, abandoned: list[AbandonedProposals]) -> None:
        """Stop serving a partition whose replica was dropped, and refuse all operations that wait for it."""
        for replica, tickets in abandoned:
            self._refuse_undecided(replica, tickets)
        self._stop_and_refuse_delayed(partition)

    def transfer_leadership(self, transfer: LeadershipTransfer) -> None:
        """Stop serving a partition and request the other leader, unless the partition has changed since."""
        partition, epoch, version, target = transfer
        replica = self.served.get(partition)
        successor = controlled_shutdown.successor(replica, (epoch, version), target) if replica is not None else None
        if replica is not None and successor is not None:
            last_seen = self.queue_dispatcher.silences(partition, epoch)
            last_sent = self._broadcaster.last_sent(partition, version)
            self.stop_serving(partition)
            self.replica_manager.transfer_leadership(replica, target)
            if last_seen.silences:
                self.replica_manager.send(successor, last_seen)
            if last_sent.streams:
                self.replica_manager.send(successor, last_sent)

    def _transfer_if_cut_off(self) -> None:
        """Give up the partitions whose followers this node does not reach."""
        if self.now.seconds < self.lease_until_s:  # else it does not reach the meta group either, which fences it
            for replica, target in self.replica_manager.take_cut_off(self.now.seconds):
                self.stop_serving(replica.partition)
                self.replica_manager.transfer_leadership(replica, target, is_cut_off=True)

    def _on_transfer(self, sender: Incarnation, message: ConsumersLastSeen | ChannelsLastSent) -> None:
        """Store what the leader of a partition reports to the next one. Ignore other senders."""
        replica = self.replica_manager.replicas.get(message.partition)
        if replica is None or not replica.follows(sender, message.epoch):
            return
        if isinstance(message, ChannelsLastSent):
            self._broadcaster.on_last_sent(message)
        else:
            self.queue_dispatcher.on_last_seen(message)

    # -- refusals -----------------------------------------------------------------------------------------------

    def _refuse_undecided(self, replica: Replica, tickets: list[Ticket]) -> None:
        """Refuse the operations whose commands were proposed and not committed when the leader was replaced."""
        for ticket in tickets:
            if type(ticket) is WaitingRead:
                self._refuse.moved(ticket.caller, ticket.operation[0], replica.partition)
            elif type(ticket) is tuple:  # a consume request is refused by `stop_serving`
                self._refuse.undecided(ticket[0], ticket[1], replica.partition)

    def _refuse_not_enough(self, replica: Replica, caller: Caller, number: int) -> None:
        self._refuse.not_enough(replica, caller, number, is_leased=self.now.seconds < self.lease_until_s)

    # -- nodes, time --------------------------------------------------------------------------------------------

    def receive(self, message: PeerMessage) -> None:
        """Process a message about replicas from another node of this cluster.

        Raises:
            RemoteProtocolError: the message is malformed.
        """
        sender = Incarnation(message.sender, message.source)
        if isinstance(message, (ConsumersLastSeen, ChannelsLastSent)):
            self._on_transfer(sender, message)
        elif isinstance(message, TransactionCommands):
            self.coordinator.receive(message)
            self._continue_transactions()
        else:
            self.replica_manager.receive(message, sender, self.now)
            self._take_committed()

    def on_request_answered(self, number: int, version: int) -> None:
        """Process the meta group's decision about request `number`, made with the table of `version`."""
        self.replica_manager.on_answer(number, version, self.now)
        self._take_committed()

    def on_written(self, number: int) -> bool:
        """Process that the disk has all messages up to a number. Return whether there is more to send."""
        has_work = self.replica_manager.on_written(number, self.now)
        self._take_committed()
        return has_work or self.watches.has_changes

    def tick(self) -> None:
        """Run everything that is due."""
        now_ms = self.now.unix_ms
        led = self.served
        if self._expiry.next_ms() <= now_ms:
            for partition, command in self._expiry.due(now_ms, _EXPIRIES_PER_TICK):
                self._propose(led[partition], None, _NO_ORIGIN, command)
        if self._idle_sessions.is_due(now_ms):
            for partition, command in tuple(self._idle_sessions.due(now_ms)):
                if self._may_write(led[partition]):  # else the next check would log all of them again
                    self._propose(led[partition], None, _NO_ORIGIN, command)
        if self.queue_dispatcher.next_deadline() <= self.now.seconds or self.queue_dispatcher.next_ms() <= now_ms:
            writable = {number: self._may_write(replica) for number, replica in led.items() if _has_queues(replica)}
            self._propose_all(self.queue_dispatcher.tick(writable))
        if self.coordinator.check_at_s <= self.now.seconds:
            self.coordinator.tick(self.now)
            self._continue_transactions()
        if self.is_leaving:
            for transfer in controlled_shutdown.leadership_transfers(self.replica_manager):
                self.transfer_leadership(transfer)
        self.replica_manager.tick(self.now)
        self._transfer_if_cut_off()
        self._take_committed()
        self._purgatory.tick(self.now.seconds)
        self.watches.tick(self.now.seconds)
        self._state_readers.tick(self.now.seconds)
        self.digest_responder.tick(self.now.seconds)
        if self.memory.tracks_use:
            self._evict()
        if self.replica_manager.freeing:
            self.replica_manager.free_deleted()
        if self._purgatory.waiting:
            self._produce_delayed()
            self._retry_writes()
            self._publisher.publish_delayed(is_leased=self.now.seconds < self.lease_until_s)

    def next_deadline(self) -> float:
        """Return when to call `tick` next, by `Instant.seconds`."""
        if NEXT_TURN in self._purgatory.waiting or self.replica_manager.freeing:
            return -math.inf
        due_s = min(self.queue_dispatcher.next_deadline(), self.watches.next_deadline(), self.coordinator.check_at_s)
        if GROUP_WORK in self._purgatory.waiting and self._group_work.has_room():
            return -math.inf
        if FREE_MEMORY in self._purgatory.waiting or GROUP_WORK in self._purgatory.waiting:
            due_s = min(due_s, self.now.seconds + _RETRY_WRITES_EVERY_S)
        if self.is_open:
            if self.replica_manager.alter_queue.is_due:
                return -math.inf
            due_s = min(due_s, self.replica_manager.next_deadline())
        due_ms = min(self._expiry.next_ms(), self.queue_dispatcher.next_ms())
        if due_ms == math.inf:
            return due_s
        seconds, now_ms = self.now
        return min(due_s, seconds + min(max(due_ms - now_ms, 0) / 1000, _CHECK_WALL_CLOCK_S))

    @property
    def is_unsettled(self) -> bool:
        """Whether to call `tick` in every turn, although no deadline asks for one."""
        waiting = self._purgatory.waiting
        return (
            self.is_leaving
            or (bool(waiting) and (NEXT_TURN in waiting or self._purgatory.waits_for_leader))
            or bool(self.replica_manager.freeing)
            or (not self.is_open and bool(self.replica_manager.replicas))
        )

    def reset_turn_limits(self) -> None:
        self._scanner.reset_turn_limits()
        self._group_work.end_turn(self._may_commit)
        self.digest_responder.reset_turn_limits()
        self._broadcaster.reset_turn_limits()

    def _take_committed(self) -> None:
        for committed in self.replica_manager.take_committed():
            self._on_committed(*committed)
        confirmed, refused = self.replica_manager.leader_verifier.take()
        for read in confirmed:
            self._on_confirmed(read)
        for read in refused:
            self._on_not_confirmed(read)

    def _on_confirmed(self, read: WaitingRead) -> None:
        number, partition, _, _, _, _ = read.operation
        replica = self.served.get(partition)
        if replica is None:
            self._refuse.moved(read.caller, number, partition)
        else:
            self._counters["reads_confirmed"] += 1
            self._answer(replica, read.caller, read.operation)

    def _on_not_confirmed(self, read: WaitingRead) -> None:
        number, partition, _, _, _, _ = read.operation
        replica = self.replica_manager.replicas.get(partition)
        if replica is None or replica.leader_state is None:
            self._refuse.moved(read.caller, number, partition)
        else:
            self._refuse_not_enough(replica, read.caller, number)

    def _run_delayed(self, partition: int) -> None:
        for caller, operation, _ in self._purgatory.take(partition):
            self.on_operation(caller, operation)

    # -- operations ---------------------------------------------------------------------------------------------

    def on_operation(self, caller: Caller, operation: Operation, waited_s: float = 0.0) -> bool:
        """Execute one operation, now or later; return whether it left work besides its reply.

        `waited_s` is how long a write has waited for free memory.
        """
        number, partition, epoch, _, _, command = operation
        replica = self.served.get(partition)
        spec = COMMANDS[command[0]]
        if replica is None or (epoch and epoch != replica.epoch):
            self._on_not_served(caller, operation)
            return True
        if not (
            key_slot(command[1]) // self._slots_per_partition == partition
            if spec.has_one_key
            else self._keys_belong_to(partition, command)
        ):
            self._refuse.wrong_partition(caller, number, partition)
            return False
        is_certain = self.now.seconds < self.lease_until_s or not epoch  # under epoch 0, any replica may answer
        if spec.is_point_read and is_certain:
            return self._read(replica, caller, operation)
        if spec.is_write:
            self._write(replica, caller, operation, waited_s)
        elif spec.code == PUBLISH:
            (self._answer if self.now.seconds < self.lease_until_s else self._confirm)(replica, caller, operation)
        elif spec.kind is Kind.ON_LEADER and spec.part is queue_commands.PART:
            may_write = self._may_write(replica) and not self._is_congested
            self._propose_all(self.queue_dispatcher.on_operation(caller, operation, may_write=may_write))
        elif spec.steps is not None and spec.kind is not Kind.PAGED and not self._scanner.may_read(replica, command):
            self._refuse.overloaded(caller, number, _TOO_MANY_SCANS)
        else:
            (self._answer if is_certain else self._confirm)(replica, caller, operation)
        return True

    def _confirm(self, replica: Replica, caller: Caller, operation: Operation) -> None:
        """Answer a read without a lease: when the followers have confirmed that this node still leads."""
        leader_state = replica.leader_state
        assert leader_state is not None, "a served partition is led"
        if leader_state.can_commit and leader_state.required_acks:
            self.replica_manager.confirm(replica, WaitingRead(caller, operation))
        else:  # without followers there is no confirmation, and the meta group may have replaced this node
            self._refuse_not_enough(replica, caller, operation[0])

    def _answer(self, replica: Replica, caller: Caller, operation: Operation) -> None:
        """Answer a read, or publish, as the leader."""
        code = operation[-1][0]
        if code == PUBLISH:
            self._publisher.publish(caller, operation, self.now.seconds)
        elif COMMANDS[code].kind is Kind.PAGED:
            self._scan(replica, caller, operation)
        elif code == READ_STATE:
            self._reply(caller, operation[0], self._state_readers.read(replica, operation[-1], self.now.seconds))
        elif code != kv.WATCH:
            self._read(replica, caller, operation)
        elif replica.engine.locks and self._lock_waits.delays_read(replica, caller, operation, self.now.seconds):
            return
        elif not self._waits_for_expiry(replica, caller, operation):
            self.watches.add(caller, operation, self.now.seconds)

    def _read(self, replica: Replica, caller: Caller, operation: Operation) -> bool:
        """Answer a read from committed state; return whether it waits for a lock or the expiry of a key."""
        number, _, _, _, _, command = operation
        if replica.engine.locks and self._lock_waits.delays_read(replica, caller, operation, self.now.seconds):
            return True
        if replica.engine.keys.expires_at_ms and self._waits_for_expiry(replica, caller, operation):
            return True
        if self.memory.tracks_use:
            self.memory.on_read(command)
        self._replies.add_read(caller.peer, number, command[0], replica.read(command, self.now.unix_ms))
        return False

    def _scan(self, replica: Replica, caller: Caller, operation: Operation) -> None:
        """Answer a `PAGED` read. Without a lease, this node is only known to lead the partition of the operation."""
        is_leased = self.now.seconds < self.lease_until_s and replica.leader_state is not None
        pages = self._scanner.pages(replica, operation[-1], self.now.unix_ms, is_leased=is_leased)
        if pages is None:
            self._refuse.overloaded(caller, operation[0], _TOO_MANY_SCANS)
        else:
            self._replies.add(caller.peer, operation[0], pages, is_read=True)

    def _on_not_served(self, caller: Caller, operation: Operation) -> None:
        """Delay an operation until this node is ready to lead its partition; refuse it if another node leads."""
        number, partition, epoch, _, _, command = operation
        replica = self.replica_manager.replicas.get(partition)
        if replica is None or (epoch and epoch != replica.epoch):
            self._refuse.moved(caller, number, partition)
        elif replica.leader_state is None:
            spec = COMMANDS[command[0]]
            is_stale_read = not epoch and spec.read is not None
            if not (is_stale_read and replica.aligned_epoch and self.is_open):
                self._refuse.moved(caller, number, partition)
            elif not self._keys_belong_to(partition, command):
                self._refuse.wrong_partition(caller, number, partition)
            elif spec.kind is Kind.PAGED:
                self._scan(replica, caller, operation)
            elif spec.kind is Kind.SCAN and not self._scanner.may_read(replica, command):
                self._refuse.overloaded(caller, number, _TOO_MANY_SCANS)
            else:
                self._replies.add_read(caller.peer, number, command[0], replica.read(command, self.now.unix_ms))
        elif command[0] == PUBLISH and replica.leader_state.transferee:
            self._refuse.moved(caller, number, partition)  # a client does not resend it without a refusal
        elif not replica.leader_state.can_commit:
            self._refuse_not_enough(replica, caller, number)
        elif not self._purgatory.add(partition, caller, operation, self.now.seconds):
            self._refuse.overloaded(caller, number, _TOO_MANY_DELAYED)

    def _keys_belong_to(self, partition: int, command: Command) -> bool:
        slots = self._slots_per_partition
        return all(key_slot(key) // slots == partition for key in commands.keys_of(command))

    def _waits_for_expiry(self, replica: Replica, caller: Caller, operation: Operation) -> bool:
        """Propose EXPIRE for expired keys of a read; return whether the read is answered later, or was refused."""
        number, _, epoch, _, _, _ = operation
        keys = replica.engine.keys
        now_ms = max(self.now.unix_ms, replica.log.now_ms)  # a key that has expired by the log stays expired
        found = [expire_if_due(keys, key, now_ms) for key in commands.keys_of(operation[-1])]
        expiries = [command for command in found if command and command[1] not in replica.engine.locks]
        if not expiries:
            return False
        may_write = self._may_write(replica)
        if may_write and not self._is_congested:  # else the log would fill with commands that cannot commit
            for command in expiries[:-1]:
                self._propose(replica, None, _NO_ORIGIN, command)
            self._propose(replica, WaitingRead(caller, operation), _NO_ORIGIN, expiries[-1])
        elif not epoch:
            return False  # the client accepts stale data
        elif may_write:
            self._refuse.overloaded(caller, number, _TOO_MANY_WRITES)
        else:
            self._refuse_not_enough(replica, caller, number)
        return True

    # -- proposals ----------------------------------------------------------------------------------------------

    def _write(self, replica: Replica, caller: Caller, operation: Operation, waited_s: float) -> None:
        number, _, _, session, floor, command = operation
        if replica.engine.locks or self._claims:
            if command[0] == kv.DELETE_PREFIX and not self._scanner.may_examine(self._lock_waits.count(replica)):
                self._refuse.overloaded(caller, number, _TOO_MANY_SCANS)  # it has to look at each lock
                return
            if self._lock_waits.delays_write(replica, caller, operation, self.now.seconds):
                return
        if self.memory.is_limited and not self._admission.admits(replica, caller, operation, self.now, waited_s):
            return
        disk = self.replica_manager.disk
        if not self._may_write(replica):
            self._refuse_not_enough(replica, caller, number)
        elif self._is_congested:
            self._refuse.overloaded(caller, number, _TOO_MANY_WRITES)
        elif (
            disk is not None
            and disk.refusal
            and COMMANDS[command[0]].growth is not None
            and not replica.engine.sessions.is_over(session, number)  # a retry needs only its reply
        ):
            self._refuse.at_limit(caller, number, Refusal.OUT_OF_DISK, disk.refusal)
        elif command[0] in _NEEDING_MORE:
            self._write_with_more(replica, caller, operation)
        else:
            self._propose(replica, (caller, number), (session, number, floor), command)

    def _write_with_more(self, replica: Replica, caller: Caller, operation: Operation) -> None:
        """Propose a write for which the leader does more than log it."""
        number, _, _, session, floor, command = operation
        logged: Command | None = command
        has_steps = COMMANDS[command[0]].has_steps
        if has_steps and not self._transactions.accepts(caller, operation, SLOTS // self._slots_per_partition):
            return
        if command[0] == REMOVE_RANGE and not self._admission.admits_removal(replica, caller, operation, self.now):
            return
        if has_steps or command[0] in PORTIONED:
            logged = self._admission.portion_of(replica, caller, operation, self.now.seconds)
            if logged is None:
                return
            if command[0] == transactions.PREPARE and not replica.engine.sessions.is_over(session, number):
                self._lock_waits.claim(replica, command)  # a retry takes no lock, so nothing waits for it
        elif command[0] == kv.DELETE_PREFIX:
            logged = self._scanner.found(replica, command, self.now.unix_ms)
        elif command[0] == OPEN_SESSION:
            logged = OPEN_SESSION, self._rng.getrandbits(62) or 1
        elif command[0] in _CREATING_A_GROUP:
            self._group_work.add_creation(replica, command)
        if logged is None:
            self._refuse.overloaded(caller, number, _TOO_MANY_SCANS)
            return
        self._propose(replica, (caller, number), (session, number, floor), logged)
        if command[0] in queue_commands.MAKING_READY:
            self._grant_behind(replica, logged)

    def _grant_behind(self, replica: Replica, command: Command) -> None:
        """Propose the GRANTs for a PRODUCE or ACK, unless it has committed at once and has caused them already."""
        if self.queue_dispatcher.waiting_count and not replica.is_alone:
            self._propose_all(self.queue_dispatcher.on_proposed(replica.partition, command))

    def _admit_work(self, partition: int, work: int) -> bool:
        return self._group_work.admit(self.served[partition], work)

    def _produce_delayed(self) -> None:
        while GROUP_WORK in self._purgatory.waiting and self._group_work.has_room():
            caller, operation, _ = self._purgatory.first(GROUP_WORK)
            if self.now.seconds < caller.deadline_s:
                self.on_operation(caller, operation)
            self._purgatory.pop(GROUP_WORK)

    def _retry_writes(self) -> None:
        while (write := self._admission.next_ready(self.now)) is not None:
            self.on_operation(write.caller, write.operation, self.now.seconds - write.since_s)

    def _may_write(self, replica: Replica) -> bool:
        """Return whether enough replicas are in sync and this node has a lease, or had contact with all followers."""
        leader_state = replica.leader_state
        return (
            leader_state is not None
            and leader_state.can_commit
            and (
                self.now.seconds < self.lease_until_s
                or self.replica_manager.heard_at_s(replica) > self.now.seconds - LEASE_S
            )
        )

    def _may_commit(self, replica: Replica) -> bool:
        return self.served.get(replica.partition) is replica and self._may_write(replica)

    @property
    def _is_congested(self) -> bool:
        return self.replica_manager.uncommitted_bytes > limits.UNCOMMITTED_BYTES_MAX

    def _propose(self, replica: Replica, ticket: Ticket, origin: Origin, command: Command) -> None:
        for committed in self.replica_manager.propose(replica, ticket, origin, command, self.now.unix_ms):
            self._on_committed(*committed)

    def _propose_all(self, proposals: Iterator[QueueProposal]) -> None:
        """Propose the commands of the queue dispatcher, one after the other: each may change which ones follow.

        A proposal that commits at once may cause others. Those run first, from this loop and not by recursion.
        """
        self._proposals.append(proposals)
        if len(self._proposals) > 1:
            return  # the loop below runs already, further up the stack
        while self._proposals:
            proposal = next(self._proposals[-1], None)
            if proposal is None:
                self._proposals.pop()
            else:
                partition, ticket, command = proposal
                if command[0] == FIRE:
                    command = self._admit_firing(self.served[partition], command)
                self._propose(self.served[partition], ticket, _NO_ORIGIN, command)

    def _admit_firing(self, replica: Replica, fire: Command) -> Command:
        """Return the FIRE to propose. It skips its time if the node is out of memory or disk."""
        engine, disk = replica.engine, self.replica_manager.disk
        objection = self.memory.objection_to(engine.keys, engine.queues, fire, self.now.unix_ms, math.inf)
        if objection is not None or (disk is not None and disk.refusal):
            return without_message(fire)
        return fire

    def _on_committed(self, replica: Replica, ticket: Ticket, command: Command | None, result: Any) -> None:
        partition = replica.partition
        is_refused = type(result) is Refused
        spec = None if command is None else COMMANDS[command[0]]
        if spec is not None and spec.is_internal and result and not is_refused:
            self._counters[spec.name] += 1
        if self._claims:
            self._lock_waits.end_claims(replica)
        if command is not None and spec is not None and spec.part is transactions.PART:
            if not is_refused and partition in self.served:
                self._on_transaction(replica, ticket, command, result)
                return
            command = None
        if type(ticket) is WaitingRead:
            self.on_operation(ticket.caller, ticket.operation)
        elif type(ticket) is tuple:
            caller, number = ticket
            self._reply(caller, number, result)
        if partition not in self.served:
            if self.serve(replica):
                self._run_delayed(partition)
            return
        if command is None:  # a duplicate gets its stored reply and has no other effect
            self._continue_transactions()
        elif not (is_refused and result.refusal is Refusal.LOCKED):  # else the end of the transaction reports its keys
            self._on_applied(replica, ticket, command, result)

    def _on_applied(self, replica: Replica, ticket: Ticket, command: Command, result: Any) -> None:
        """Show a committed command, or a step of a transaction, to the components that follow the state."""
        partition = replica.partition
        if COMMANDS[command[0]].part is queue_commands.PART:
            may_write = self._may_write(replica)
            proposals = self.queue_dispatcher.on_committed(partition, ticket, command, result, may_write=may_write)
            self._propose_all(proposals)
        if replica.engine.keys.expires_at_ms:
            self._expiry.on_committed(partition, command)
        if self.memory.tracks_use:
            self.memory.on_committed(partition, command)
            if ticket is not None:
                self._evict()

    def _evict(self) -> None:
        for partition, command in self.memory.victims():
            self._propose(self.served[partition], None, _NO_ORIGIN, command)

    def _on_transaction(self, replica: Replica, ticket: Ticket, command: Command, result: Any) -> None:
        for step, outcome in self._transactions.on_committed(replica.partition, ticket, command, result, self.now):
            self._on_applied(replica, None, step, outcome)
        if self.memory.tracks_use:
            self._evict()  # before the next transaction locks the keys again
        self._continue_transactions()

    def _continue_transactions(self) -> None:
        """Run the operations whose locks are free, and log the commands of the coordinator. Each may cause others."""
        if self._is_continuing:
            return  # the loop below runs already, further up the stack
        self._is_continuing, proposals = True, self.coordinator.proposals
        while (delayed := self._lock_waits.next_ready(self.now.seconds)) is not None or proposals:
            if delayed is not None:
                self.on_operation(delayed.caller, delayed.operation)
                continue
            partition, command = proposals.popleft()
            replica = self.served.get(partition)
            if replica is not None and self._may_write(replica) and self.coordinator.admits(replica, command):
                self._propose(replica, None, _NO_ORIGIN, command)  # else its sender repeats it
        self._is_continuing = False

    # -- replies ------------------------------------------------------------------------------------------------

    def _reply(self, caller: Caller, number: int, result: Any) -> None:
        if type(result) is Refused:
            self._replies.refuse(caller.peer, number, result.refusal, result.text)
        else:
            self._replies.add(caller.peer, number, result)


def _has_queues(replica: Replica) -> bool:
    return bool(replica.engine.queues.shards)
