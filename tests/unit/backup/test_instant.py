"""Backups of one instant, with real clients and nodes on a simulated network."""

from collections.abc import Callable
from io import BytesIO
from typing import Any

import pytest

from gimmal.backup.files import BackupError
from gimmal.backup.instant import InstantBackup
from gimmal.backup.writing import Backup, BackupWriter, read_states
from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import Flow, as_flow, intercepted
from gimmal.client.core.calls import Call
from gimmal.client.values.encoding import Values
from gimmal.node.data import backups
from gimmal.node.data.scans import READERS_MAX
from gimmal.node.transactions.coordinator import Coordinator
from gimmal.store.backups import FREEZE, PAUSE_S, PAUSE_WRITES, READ_FROZEN, RESUME_WRITES
from gimmal.store.key_state import VERSION_BYTES
from gimmal.wire.codec import decode, integer_of
from gimmal.wire.component_messages import TransactionCommands
from tests.harness.cluster.fake_network import CLUSTER
from tests.harness.cluster.queue_world import QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, delaying, has, is_settled, keys_in, without_checks

pytestmark = pytest.mark.slow

PARTITIONS = 4
COMMANDS = Commands(PARTITIONS, Values())
DEFAULT_TIMEOUT_S = 5.0


class Scene:
    """A user with a key in each partition, and an operator. `before` has an action for the first call with a code."""

    def __init__(self) -> None:
        self.world = world = QueueWorld(table=three_replicas(PARTITIONS))
        self.keys = keys_in(world, *range(PARTITIONS))
        self.user, self.operator = world.client(), world.client()
        self.before: dict[int, Callable[[], object]] = {}
        self.reasons: list[str] = []
        self.file = BytesIO()
        self._writer = BackupWriter(self.file.write, CLUSTER, b"mark", 0)
        self.until_done(self.chain(range(1)))

    def chain(self, values: range) -> RunningFlow:
        """Set one key after the other to each value."""

        def write() -> Flow[None]:
            for value in values:
                for key in self.keys:
                    yield COMMANDS.set(key, value)

        return RunningFlow(self.user, write(), DEFAULT_TIMEOUT_S, 1_000.0)

    def back_up(self, number: int = 100) -> RunningFlow:
        def run_call(call: Call[Any]) -> Flow[Any]:
            _, (code, *_) = call.parts[0]
            self.before.pop(code, lambda: None)()
            return (yield call)

        instant = InstantBackup(PARTITIONS, number, self.reasons.append)
        flow = instant.run(lambda reader, frozen: read_states(self.operator.core, reader, self._writer, frozen=frozen))
        return RunningFlow(self.operator, intercepted(flow, run_call), 100.0, 1_000.0)

    def pause(self, number: int) -> RunningFlow:
        call = Call([(partition, (PAUSE_WRITES, number)) for partition in range(PARTITIONS)], list)
        return self.until_done(RunningFlow(self.operator, as_flow(call), 1.0, 0.0))

    def until_done(self, running: RunningFlow) -> RunningFlow:
        while not running.is_done:
            self.world.run(0.05)
        return running

    def values_in(self, backup: RunningFlow) -> list[int]:
        self.until_done(backup).result()
        self._writer.finish(0)
        states = zip(Backup(self.file.getvalue()).states(), self.keys, strict=True)
        return [integer_of(state.frozen.keys.records[key.encode()][VERSION_BYTES:]) or 0 for state, key in states]

    def fail_over(self) -> None:
        successor = "n2" if self.world.table.partitions[0].leader == "n1" else "n1"
        self.world.become(self.world.with_leaders({0: successor}))

    def set_spare_bytes(self, size_bytes: int) -> None:
        for node in self.world.cores.values():
            node.serving.leadership.spare_bytes = lambda: size_bytes

    def kept_count(self) -> int:
        return sum(len(node.serving.components.backups._backups) for node in self.world.cores.values())


@pytest.fixture
def scene() -> Scene:
    return Scene()


def is_in_order(values: list[int]) -> bool:
    return values == sorted(values, reverse=True) and values[0] - values[-1] <= 1


@pytest.mark.parametrize("code", [PAUSE_WRITES, FREEZE, RESUME_WRITES, READ_FROZEN])
@pytest.mark.parametrize("fails_over", [False, True])
def test_writes_keep_their_order_if_one_node_is_late(scene: Scene, code: int, fails_over: bool) -> None:
    late = scene.world.leader_address(scene.keys[2])
    scene.world.fate = lambda address, message: 0.1 if address == late and has(code)(message) else 0.001
    if fails_over:
        scene.before[code] = scene.fail_over
    chain = scene.chain(range(1, 20))
    assert is_in_order(scene.values_in(scene.back_up()))
    assert len(scene.reasons) == (fails_over and code != PAUSE_WRITES)
    scene.until_done(chain).result()


def test_writes_and_transactions_do_not_wait_for_a_slow_reader(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "FROZEN_PER_TURN", 1)
    scene.world.fate = delaying(READ_FROZEN, 40.0)
    backup = scene.back_up()
    scene.world.run(0.1)
    transaction = Steps(scene.user).incr(*scene.keys).commit()
    scene.world.run(0.1)
    transaction.result()
    assert scene.values_in(backup) == [0] * PARTITIONS


def test_a_transaction_that_has_committed_is_finished_first() -> None:
    """It commits just before the pause. The backup's first read would have waited for an earlier one."""
    scene = Scene()
    deliver, until = scene.world._send_to_node, scene.world.now + 1.0

    def drop_finish(address: str, member: Any, frame: bytes) -> None:
        if scene.world.now > until or not isinstance(decode(frame), TransactionCommands):
            deliver(address, member, frame)

    scene.world._send_to_node = drop_finish  # type: ignore[method-assign]
    scene.world.fate = delaying(PAUSE_WRITES, 0.2)
    backup = scene.back_up()
    scene.world.run(0.1)
    Steps(scene.user).incr(*scene.keys).commit()
    assert scene.values_in(backup) == [1] * PARTITIONS


@pytest.mark.source_only
def test_the_pause_does_not_wait_until_a_decision_is_forgotten(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Coordinator, "tick", without_checks)
    scene.until_done(Steps(scene.user).incr(*scene.keys).commit()).result()
    assert scene.values_in(scene.back_up()) == [1] * PARTITIONS
    assert not is_settled(scene.world)


def test_overlapping_pauses_end_by_themselves_before_the_default_timeout(scene: Scene) -> None:
    scene.pause(1).result()
    transaction = Steps(scene.user).incr(*scene.keys).commit(DEFAULT_TIMEOUT_S)
    scene.world.run(PAUSE_S - 0.3)
    scene.pause(2).result()
    assert not transaction.is_done
    scene.until_done(transaction).result()
    assert scene.pause(1).result() == [None] * PARTITIONS, "a late request does not pause again"
    assert scene.kept_count() == 0


def test_a_backup_fails_if_each_pause_ends_too_early(scene: Scene) -> None:
    scene.world.fate = lambda _, message: (
        0.6 * PAUSE_S if has(FREEZE)(message) or has(RESUME_WRITES)(message) else 0.001
    )
    assert isinstance(scene.until_done(scene.back_up()).error(), BackupError)
    with pytest.raises(BackupError, match="incomplete"):
        Backup(scene.file.getvalue())


@pytest.mark.parametrize("code", [FREEZE, READ_FROZEN])
def test_a_node_that_runs_short_of_memory_gives_the_backup_up(scene: Scene, code: int) -> None:
    scene.world.fate = delaying(code, 0.1)
    scene.before[code] = lambda: scene.set_spare_bytes(1 if code == FREEZE else -1)
    chain = scene.chain(range(1, 10))
    assert "too little memory" in str(scene.until_done(scene.back_up()).error())
    assert (scene.kept_count(), scene.reasons) == (0, [])
    scene.until_done(chain).result()


def test_abandoned_backups_are_limited_and_freed(scene: Scene) -> None:
    for number in range(1, READERS_MAX + 1):
        scene.until_done(scene.back_up(number)).result()
    assert "backups are being made" in str(scene.pause(50).error())
    scene.until_done(scene.back_up()).result()
    scene.user.is_alive = scene.operator.is_alive = False
    scene.world.run(backups.KEPT_S + 1)
    assert scene.kept_count() == 0
