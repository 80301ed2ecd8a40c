"""Starts a real `NodeCore` for the simulator, and reads its internal state."""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final

from gimmal.cluster.raft import Role
from gimmal.cluster.table import Table
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.node.storage.journal import recover_journal
from gimmal.replication.log import Log
from gimmal.replication.replica import Replica
from gimmal.store.queues.commands import CANCEL_GRANT, CONSUMER_LOST, GRANTING, LEASE_EXPIRED
from gimmal.store.queues.replay import TRIM
from gimmal.types import Entry as DataEntry, Instant
from gimmal.wire.commands import COMMANDS
from tests.sim.cluster.subject import UNREGISTERED, Entry, Identity, RaftState, ReplicaState

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

PARTITIONS: Final = 8
_OF_QUEUES: Final = tuple(
    COMMANDS[code].name for code in (*sorted(GRANTING), CANCEL_GRANT, LEASE_EXPIRED, CONSUMER_LOST, TRIM)
)
COPIES: Final = 3

logging.getLogger("gimmal.node").addHandler(logging.NullHandler())  # else each incomplete write prints a line


class NodeInspector:
    """Reads the state of a `NodeCore`."""

    __slots__ = (
        *("_cluster_clock", "_control", "_data", "_identity", "_lease_waits", "_raft"),
        *("_log_numbers", "_logs", "_replica_numbers", "_replicas"),
    )

    def __init__(self, core: NodeCore) -> None:
        self._cluster_clock = core._cluster_clock
        self._control = core.control
        self._data = core.data
        self._identity = UNREGISTERED
        self._raft: RaftState | None = None
        # Replicas and logs by partition. The numbers count them, and identify them in the checks.
        self._replicas: dict[int, Replica] = {}
        self._replica_numbers: Counter[int] = Counter()
        self._logs: dict[int, Log] = {}
        self._log_numbers: Counter[int] = Counter()
        self._lease_waits = 0
        self._count_lease_waits()

    def _count_lease_waits(self) -> None:
        """Count the checks in which a failed node is not fenced yet, because it may have a lease."""
        fencing = self._control.meta.autopilot.fencing
        may_be_fenced = fencing._may_be_fenced

        def counted(*arguments: Any) -> bool:
            may_be = may_be_fenced(*arguments)
            self._lease_waits += not may_be
            return may_be

        fencing._may_be_fenced = counted  # type: ignore[method-assign, assignment]

    @property
    def voter(self) -> str:
        return self._control.meta.voter

    def identity(self) -> Identity:
        known, mine = self._identity, self._control.lifecycle
        if mine.incarnation != known.incarnation or mine.cluster != known.cluster:
            self._identity = known = Identity(mine.cluster, mine.incarnation)
        return known

    def table(self) -> Table | None:
        return self._control.table_sync.table

    def raft(self) -> RaftState | None:
        if not self._control.lifecycle.cluster:
            return None
        raft = self._control.meta.group.raft
        log, known = raft.log, self._raft
        state = (raft.term, raft.role is Role.LEADER, raft.commit_index, log.last_index, log.last_term)
        if state != known:
            self._raft = known = RaftState(*state)
        return known

    def base(self) -> tuple[int, int]:
        log = self._control.meta.group.raft.log
        term = log.term_at(log.base_index)
        assert term is not None
        return log.base_index, term

    def entries(self, first: int, last: int) -> Sequence[Entry]:
        log = self._control.meta.group.raft.log
        return [log.entry(index) for index in range(first, last + 1)]

    def voters(self) -> tuple[str, ...]:
        return self._control.meta.group.raft.configuration.voters

    def electorates(self) -> tuple[tuple[str, ...], ...]:
        return self._control.meta.group.raft.configuration.electorates

    def learners(self) -> tuple[str, ...]:
        return self._control.meta.group.raft.configuration.learners

    def has_lease(self, seconds: float) -> bool:
        return seconds < self._control.lease_until()

    def time_ms(self, seconds: float) -> int:
        clock = self._data.clock  # `read` would change it
        return int(clock._last_ms + (seconds - clock._last_s) * 1000) if self._cluster_clock.is_set else 0

    def serves(self, partition: int) -> bool:
        return partition in self._data.serving.served

    def changed_replicas(self, known: Mapping[int, ReplicaState]) -> Sequence[ReplicaState]:
        changed, logs = [], self._logs
        for partition, copy in self._data.serving.replica_manager.replicas.items():
            log, view = copy.log, copy.view
            if self._replicas.get(partition) is not copy:
                self._replicas[partition] = copy
                self._replica_numbers[partition] += 1
            if logs.get(partition) is not log:
                logs[partition] = log
                self._log_numbers[partition] += 1
            state = (
                partition,
                copy.me.number,
                self._replica_numbers[partition],
                copy.epoch,
                view.version if view is not None else 0,
                copy.leader_state is not None,
                copy.commit,
                log.last,
                log.last_epoch,
                self._log_numbers[partition],
            )
            if known.get(partition) != state:
                changed.append(ReplicaState(*state))
        return changed

    def has_replica(self, partition: int) -> bool:
        return partition in self._data.serving.replica_manager.replicas

    def replica_base(self, partition: int) -> tuple[int, int]:
        log = self._data.serving.replica_manager.replicas[partition].log
        return log.base, log.base_epoch

    def replica_epoch_at(self, partition: int, seq: int) -> int | None:
        return self._data.serving.replica_manager.replicas[partition].log.epoch_at(seq)

    def replica_entries(self, partition: int, first: int, last: int) -> Sequence[DataEntry]:
        log = self._data.serving.replica_manager.replicas[partition].log
        return log.entries[first - log.base - 1 : last - log.base]

    def replica_digest(self, partition: int) -> bytes:
        return self._data.serving.replica_manager.replicas[partition].engine.digest()

    def reports_loss(self) -> bool:
        return bool(self._data.serving.replica_manager.diverged()) or self._control.lifecycle.has_forgotten_table

    def _duplicates(self) -> int:
        serving = self._data.serving
        return sum(replica.engine.sessions.duplicates for replica in serving.replica_manager.replicas.values())

    def counters(self) -> Counter[str]:
        control = self._control
        counts = Counter(
            {
                "suspicions": control.event_log.counters["MemberSuspected"],
                "deaths": control.event_log.counters["MemberDead"],
                "members_back": control.event_log.counters["MemberAlive"],
                "foreign_messages_rejected": control.event_log.counters["other_cluster"],
                "messages_for_other_incarnations": control.event_log.counters["other_incarnation"],
                "protocol_errors": control.event_log.counters["protocol_errors"],
                "lease_waits": self._lease_waits,
                "reads_confirmed": self._data.counters["reads_confirmed"],
                "duplicates": self._duplicates(),
                **{name: self._data.counters[name] for name in _OF_QUEUES},
            }
        )
        if control.membership is not None:
            counts["refutations"] = control.membership.counters["refutations"]
        return counts


def start_node(host: "Host", journal: bytes, rng: Random, now: Instant) -> tuple[NodeCore, NodeInspector]:
    """Start the process of a machine as `gimmal.node.run` does."""
    settings = host.settings
    if host.disk is not None:
        journal = recover_journal(host.disk, settings.name)
    config = NodeConfig(
        name=settings.name,
        client=host.client_address,
        peer=settings.address,
        pubsub=settings.address.replace(":7701", ":7702"),
        zone=settings.zone,
        join=settings.seeds,
        bootstrap=settings.expect > 0,
        expect=settings.expect or None,
        partitions=PARTITIONS,
        replicas=COPIES,
        data_dir=Path("data") if settings.is_durable else None,
        storage="memory" if host.stored_log is None else "disk",
        lost_after_s=settings.lost_after_s,
        max_memory=settings.limits.max_memory_bytes,
        max_entries=settings.limits.max_entries,
        policy=settings.limits.policy,
    )
    core = NodeCore(config, journal, rng, now, uuid=host.uuid, log_bytes=settings.log_bytes)
    if host.stored_log is not None:
        log = host.stored_log.open(journal)
        core.on_restored(log.replicas, now, is_damaged=log.is_damaged)
    return core, NodeInspector(core)
