"""Backups beside transactions, with real clients and nodes on a simulated network. Partition 7 is the coordinator."""

from collections.abc import Callable
from io import BytesIO

import pytest

from gimmal.admin.backup import Backup, BackupWriter, read_states
from gimmal.admin.backup_consistency import Pause, observed
from gimmal.admin.backup_files import BackupError
from gimmal.client.core.calls import GatherCall
from gimmal.client.flows import Flow
from gimmal.errors import Overloaded
from gimmal.store.engine import READ_CHUNK
from gimmal.store.keys import VERSION_BYTES
from gimmal.store.transactions.backups import PAUSE
from gimmal.store.transactions.commands import COMMIT
from gimmal.wire.codec import decode, integer_of
from gimmal.wire.component_messages import TransactionCommands
from gimmal.wire.limits import PAUSE_MS_MAX, PAUSES_MAX
from tests.harness.cluster.fake_network import CLUSTER
from tests.harness.cluster.queue_world import QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, delaying, is_settled, keys_in

pytestmark = pytest.mark.slow

PARTITIONS = 8
PAUSE_S = PAUSE_MS_MAX / 1000


class Scene:
    """A client whose transactions increment two keys, and one that makes a backup with `step_s` for each request."""

    def __init__(self) -> None:
        self.world = world = QueueWorld(table=three_replicas(PARTITIONS))
        self.keys = keys_in(world, 0, 7)
        self.user, self.operator = world.client(), world.client()
        self.pause = Pause(PARTITIONS, 7, lambda: world.now)
        self._file = BytesIO()
        self._writer = BackupWriter(self._file.write, CLUSTER, b"mark", 0)

    def transaction(self, timeout: float = 60.0) -> RunningFlow:
        return Steps(self.user).incr(*self.keys).commit(timeout)

    def back_up(self, *, consistent: bool, step_s: float = 0.001) -> RunningFlow:
        def reading() -> Flow[None]:
            self.world.fate = delaying(READ_CHUNK, step_s)
            yield from read_states(self.operator.core, 7, self._writer)

        flow = self.pause.around(reading(), 30.0) if consistent else observed(reading(), PARTITIONS)
        return RunningFlow(self.operator, flow, 30.0, 1_000.0)

    def until_done(self, running: RunningFlow) -> RunningFlow:
        while not running.is_done:
            self.world.run(0.05)
        return running

    def values_in_backup(self) -> list[int | None]:
        self._writer.finish(0)
        records = {
            key: one for state in Backup(self._file.getvalue()).states() for key, one in state.frozen.records.items()
        }
        return [integer_of(records[key][VERSION_BYTES:]) if key in records else 0 for key in map(str.encode, self.keys)]

    def drop_finish(self) -> Callable[[], None]:
        """Drop all messages between the coordinators. Return the function that ends this."""
        deliver = self.world._send_to_node
        self.world._send_to_node = lambda address, member, frame: (  # type: ignore[method-assign]
            None if isinstance(decode(frame), TransactionCommands) else deliver(address, member, frame)
        )
        return lambda: setattr(self.world, "_send_to_node", deliver)


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_a_backup_is_consistent_after_a_transaction_and_during_one_on_a_single_partition(scene: Scene) -> None:
    scene.until_done(scene.transaction())
    backup = scene.back_up(consistent=False, step_s=0.1)
    scene.world.run(0.15)
    scene.until_done(Steps(scene.user).incr(scene.keys[0]).commit())
    assert scene.until_done(backup).result() is True


def test_a_backup_reports_a_transaction_that_commits_meanwhile(scene: Scene) -> None:
    backup = scene.back_up(consistent=False, step_s=0.1)
    scene.world.run(0.15)
    scene.transaction()
    assert scene.until_done(backup).result() is False
    assert scene.values_in_backup() == [0, 1]


def test_a_backup_reports_an_earlier_transaction_that_is_not_finished(scene: Scene) -> None:
    scene.drop_finish()
    scene.until_done(scene.transaction())
    assert scene.until_done(scene.back_up(consistent=False)).result() is False
    assert scene.values_in_backup() == [0, 1]


def test_a_consistent_backup_waits_for_a_transaction_that_is_not_finished(scene: Scene) -> None:
    scene.world.post(PAUSE_S + 2, scene.drop_finish())
    scene.until_done(scene.transaction())
    scene.until_done(scene.back_up(consistent=True)).result()
    assert scene.values_in_backup() == [1, 1]


@pytest.mark.parametrize("kills_coordinator", [False, True])
def test_transactions_wait_for_a_long_backup_without_locks(scene: Scene, kills_coordinator: bool) -> None:
    world, backup = scene.world, scene.back_up(consistent=True, step_s=PAUSE_S / 2)
    world.run(0.1)
    waiting, impatient = scene.transaction(), scene.transaction(timeout=3.0)
    if kills_coordinator:
        world.kill(world.table.partitions[7].leader or "")
    world.run(4.0)
    assert is_settled(world)
    assert isinstance(impatient.error(), Overloaded)
    assert "a backup has paused" in str(impatient.error())
    assert scene.until_done(Steps(scene.user).incr(*keys_in(world, 7, prefix="other")).commit()).result() is None
    scene.until_done(backup).result()
    assert (waiting.is_done, scene.values_in_backup()) == (False, [0, 0])
    RunningFlow(scene.operator, scene.pause.end(), 5.0, 0.0)
    world.run(1.2)
    assert (waiting.result(), [world.value(key) for key in scene.keys]) == (None, [1, 1])


def test_a_transaction_that_is_prepared_before_the_pause_does_not_commit_in_it(scene: Scene) -> None:
    scene.world.fate = delaying(COMMIT, 0.2)
    scene.transaction()
    scene.world.run(0.05)
    assert not is_settled(scene.world)
    scene.until_done(scene.back_up(consistent=True, step_s=0.1)).result()
    assert scene.values_in_backup() == [0, 0]


def test_a_pause_ends_by_itself_and_then_the_backup_fails(scene: Scene) -> None:
    backup = scene.back_up(consistent=True, step_s=PAUSE_S + 2)
    scene.world.run(0.1)
    waiting = scene.transaction()
    scene.world.run(PAUSE_S + 1.2)
    assert waiting.result() is None
    scene.world.fate = lambda address, message: 0.001
    assert isinstance(scene.until_done(backup).error(), BackupError)


def test_each_of_a_few_backups_has_its_own_pause(scene: Scene) -> None:
    def pause(backups: range, pause_ms: int) -> list[object]:
        outcome = scene.operator.call(lambda _: GatherCall([(7, (PAUSE, backup, pause_ms)) for backup in backups]))
        scene.world.run(0.1)
        while not outcome.is_done:
            scene.world.run(0.1)
        return [type(result) for result in outcome.result()]

    assert pause(range(1, PAUSES_MAX + 2), PAUSE_MS_MAX).count(Overloaded) == 1
    waiting = scene.transaction()
    pause(range(1, PAUSES_MAX), 0)
    scene.world.run(1.2)
    assert not waiting.is_done
