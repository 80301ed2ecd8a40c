"""The committed log of each partition, with which all replicas are compared. The checks:

- "committed is final": no replica commits another entry at a position, or loses a committed one.
- "one state": equal commits have equal digests, on all replicas and in a reference state.
- "one execution": an operation is applied once, and all its replies are equal.
- "candidates are complete": electable replicas that were not restarted have all acknowledged entries.
- "one leader an epoch": an epoch has one leader.
- "no stale read": a confirmed read sees everything acknowledged before.
- "nothing is lost": a complete replica is always electable.
"""

from typing import Any, SupportsIndex

from gimmal.cluster.table import Table
from gimmal.replication.log import Log
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.results import Refused
from gimmal.types import Entry, Incarnation
from tests.sim.replication.clients import SHARED, Ops
from tests.sim.violation import Violation, require


class WatchedEntries(list[Entry]):
    """The entries of a log, which keep what is compacted, because a replica may commit and compact in one call.

    A replacement of `Log.compact` could record the same, but compiled code would not call it.
    """

    def __init__(self, entries: list[Entry]) -> None:
        super().__init__(entries)
        self._compacted: list[Entry] = []

    def __delitem__(self, index: SupportsIndex | slice) -> None:
        if isinstance(index, slice) and index.start is None:  # a truncation deletes from the other end
            self._compacted += self[index]
        super().__delitem__(index)

    def take_compacted(self) -> list[Entry]:
        """Return and clear the entries that were compacted since the last call."""
        compacted, self._compacted = self._compacted, []
        return compacted


def _watched_entries(log: Log) -> WatchedEntries:
    """Return the entries of a log, and start to watch them if the log is new."""
    if not isinstance(log.entries, WatchedEntries):
        log.entries = WatchedEntries(log.entries)
    return log.entries


class CommittedLog:
    """The committed log of one partition, and its state."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.results: list[Any] = []
        self.engine = Engine(Footprint())
        self.digests: dict[int, bytes] = {}
        self.leaders: dict[int, Incarnation] = {}
        self.counted: set[int] = set()  # operations that increment the shared counter


class Ledger:
    """Records committed entries and compares them. It does not depend on messages."""

    def __init__(self, partitions: int, ops: Ops) -> None:
        self.records = [CommittedLog() for _ in range(partitions)]
        self._ops = ops
        self._replies: dict[int, Any] = {}

    # -- commits ------------------------------------------------------------------------------------------------------

    def check_commits(self, replica_manager: ReplicaManager, seen: dict[int, int]) -> None:
        """Check the entries committed by a node since the last call; `seen` has its last commit indexes."""
        for partition, replica in replica_manager.replicas.items():
            entries = _watched_entries(replica.log)
            before = seen.get(partition, 0)
            if replica.commit == before:
                continue
            if replica.commit < before:
                raise Violation("committed is final", f"{_name(replica)} went back to {replica.commit} from {before}")
            seen[partition] = replica.commit
            self._check_commit(replica, before, entries.take_compacted())

    def _check_commit(self, replica: Replica, before: int, compacted: list[Entry]) -> None:
        log, record = replica.log, self.records[replica.partition]
        base = log.base - len(compacted)
        start = max(before, base)
        entries = [*compacted, *log.entries[: replica.commit - log.base]]
        for seq, entry in enumerate(entries[start - base :], start + 1):
            if seq <= len(record.entries):
                if record.entries[seq - 1] != entry:
                    text = f"{_name(replica)} has {entry} at {seq}, committed is {record.entries[seq - 1]}"
                    raise Violation("committed is final", text)
            elif seq == len(record.entries) + 1:
                self._extend(replica.partition, record, seq, entry)
            else:
                raise Violation("committed is final", f"{_name(replica)} commits {seq} behind a gap")
        if base > before:  # a snapshot
            is_known = log.base <= len(record.entries) and record.entries[log.base - 1][0] == log.base_epoch
            require(is_known, "committed is final", f"{_name(replica)} starts from {base}, epoch {log.base_epoch}")
            self.check_state(replica)

    def _extend(self, partition: int, record: CommittedLog, seq: int, entry: Entry) -> None:
        record.entries.append(entry)
        result = record.engine.apply(seq, entry)
        record.results.append(result)
        op = self._ops.by_origin.get((partition, entry[2], entry[3]))
        if op is None or isinstance(result, Refused):
            return
        command = entry[5]
        if self._replies.setdefault(op, result) != result:
            raise Violation("one execution", f"op {op} was answered {self._replies[op]}, then {result}")
        if command[1] == SHARED:
            record.counted.add(op)
            limit = len(record.counted)
        else:
            limit = 1  # a key used once, or the True of a SET
        require(result <= limit, "one execution", f"{limit} such ops, and after op {op} they count {result}")

    def check_result(self, replica: Replica, seq: int, result: Any) -> None:
        """Compare the reply of a leader with the result of the committed log."""
        expected = self.records[replica.partition].results[seq - 1]
        if result != expected:
            raise Violation("one state", f"{_name(replica)} returned {result} for entry {seq}, expected {expected}")

    # -- audits -------------------------------------------------------------------------------------------------------

    def check_state(self, replica: Replica) -> None:
        """Compare the state of a replica with those of all others at the same commit index."""
        record = self.records[replica.partition]
        whole = len(record.entries)
        if whole not in record.digests:
            record.digests[whole] = record.engine.digest()
        digest = replica.engine.digest()
        is_same = record.digests.setdefault(replica.commit, digest) == digest
        require(is_same, "one state", f"{_name(replica)} has another state after {replica.commit}")

    def check_leader(self, replica: Replica) -> None:
        """Record the leader of an epoch."""
        if replica.leader_state is not None:
            leaders = self.records[replica.partition].leaders
            other = leaders.setdefault(replica.leader_state.view.epoch, replica.me)
            require(other == replica.me, "one leader an epoch", f"{other} and {_name(replica)}")

    def acknowledged(self, partition: int) -> int:
        """Return the number of acknowledged entries of a partition."""
        return len(self.records[partition].entries)

    def check_read(self, replica: Replica, acknowledged: int) -> None:
        """Check that a read sees all entries that were acknowledged when it started."""
        if replica.commit < acknowledged:
            text = f"{_name(replica)} reads at {replica.commit}, and {acknowledged} was acknowledged before"
            raise Violation("no stale read", text)

    def check_candidates(self, table: Table, replica_manager: dict[Incarnation, ReplicaManager]) -> None:
        """Check that all electable replicas are complete. `replica_manager` has those of running incarnations."""
        for partition, row in enumerate(table.partitions):
            require(not row.is_lost, "nothing is lost", f"partition {partition} has no candidate left")
            record = self.records[partition]
            for member in (*row.in_sync, *row.eligible):
                if member in replica_manager and record.entries:
                    replica = replica_manager[member].replicas.get(partition)
                    is_complete = replica is not None and _holds(replica.log, record.entries)
                    require(is_complete, "candidates are complete", f"{member} lacks entries of partition {partition}")


def _holds(log: Log, committed: list[Entry]) -> bool:
    base = log.base
    if log.last < len(committed) or base > len(committed):
        return False
    if base and committed[base - 1][0] != log.base_epoch:
        return False
    return log.entries[: len(committed) - base] == committed[base:]


def _name(replica: Replica) -> str:
    return f"{replica.me.name}@{replica.me.number}, partition {replica.partition}"
