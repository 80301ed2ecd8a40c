"""The checker of backups accepts each state from the time of the backup, and no other."""

from collections import Counter
from unittest.mock import Mock

import pytest

from gimmal.admin.backup import BackupWriter
from gimmal.client.commands import Commands
from gimmal.client.values import Values
from gimmal.store.engine import Engine, backup_chunks
from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands
from gimmal.types import Command
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Wire
from gimmal.wire.queue_settings import given_of
from tests.sim.cluster.checks.backup_checks import ONE_STATE, READABLE, BackupChecks
from tests.sim.cluster.checks.fake_node import CLUSTER
from tests.sim.cluster.checks.replica_checks import Known, PartitionHistory, ReplicaChecks
from tests.sim.cluster.subject import ReplicaState
from tests.sim.violation import Violation

SHARD = b"{jobs/0}"


def set_key(key: str, value: int) -> Command:
    ((_, command),) = Commands(1, Values()).set(key, value).parts
    return command


class Partition:
    """The only partition of a cluster, with its checker."""

    def __init__(self) -> None:
        self._engine, self._history = Engine(Footprint()), PartitionHistory(0)
        self.checks = BackupChecks([self._history], Counter())

    def commit(self, *commands: Command) -> list[Wire]:
        """Commit commands, and return the state after them in chunks of one item."""
        for command in commands:
            seq, entry = self._history.committed_max + 1, (1, 1_000, 0, 0, 0, command)
            self._engine.apply(seq, entry)
            self._history.committed[seq], self._history.committed_max = Known(entry, 1), seq
        return list(backup_chunks(self._engine, 1, 1))

    def check(self, chunks: list[Wire], cut_bytes: int = 0) -> None:
        file = bytearray()
        writer = BackupWriter(file.extend, CLUSTER, b"mark", 0)
        for index, chunk in enumerate(chunks):
            writer.add(0, index, self._history.committed_max, pack_tree(chunk))
        writer.finish(0)
        assert self.checks.compare(self.checks.read(bytes(file[: len(file) - cut_bytes])))


@pytest.mark.parametrize("moment", range(3))
def test_each_state_during_the_backup_is_accepted(moment: int) -> None:
    partition = Partition()
    first = partition.commit(set_key("a", 1))
    partition.checks.on_start()
    states = first, partition.commit(set_key("a", 2)), partition.commit(set_key("b", 1))
    partition.check(states[moment])


def test_a_mix_of_two_states_is_detected() -> None:
    partition = Partition()
    partition.checks.on_start()
    head, old_a, _ = partition.commit(set_key("a", 1), set_key("b", 1))
    _, _, new_b = partition.commit(set_key("a", 2), set_key("b", 2))
    with pytest.raises(Violation, match=ONE_STATE):
        partition.check([head, old_a, new_b])


@pytest.mark.parametrize("write", [set_key("a", 1), queue_commands.produce_command(SHARD, ((b"job", b"", b""),))])
def test_a_missing_write_from_before_the_backup_is_detected(write: Command) -> None:
    partition = Partition()
    outdated = partition.commit((queue_commands.DECLARE, SHARD, given_of()))
    partition.commit(write)
    partition.checks.on_start()
    with pytest.raises(Violation, match=ONE_STATE):
        partition.check(outdated)


def test_the_history_ends_with_a_gap_if_one_turn_has_appended_and_compacted_the_last_entry() -> None:
    state = ReplicaState(0, 1, 1, epoch=1, version=1, is_leading=False, commit=1, last=1, last_epoch=1, log=1)
    host, checks = Mock(replicas={}), ReplicaChecks(Counter())
    host.inspector.changed_replicas.return_value = [state]
    host.inspector.replica_base.return_value = state.last, state.last_epoch
    host.inspector.replica_entries.return_value = []
    checks.on_turn(host)
    assert (checks.history(0).committed, checks.history(0).committed_max) == ({}, 1)


def test_an_unreadable_backup_is_detected() -> None:
    partition = Partition()
    partition.checks.on_start()
    with pytest.raises(Violation, match=READABLE):
        partition.check(partition.commit(set_key("a", 1)), cut_bytes=1)
