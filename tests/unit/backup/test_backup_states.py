"""A backup has one complete state of each partition, or it fails."""

import tracemalloc
from collections.abc import Iterable
from io import BytesIO

import pytest

from gimmal.backup.consistency import observed
from gimmal.backup.files import BackupError
from gimmal.backup.writing import Backup, BackupWriter, read_states
from gimmal.client.calls.arguments import QueueName
from gimmal.client.core.calls import Call
from gimmal.node.data import scans
from gimmal.store import keys as kv, lists
from gimmal.store.engine import Engine, backup_chunks
from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands
from gimmal.store.snapshot import HEAD, RECORD
from gimmal.types import Command
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Reply, Wire
from tests.harness.cluster.fake_network import CLUSTER, World, three_nodes
from tests.harness.cluster.replicated_network import Trio, three_replicas
from tests.snapshots import unpacked
from tests.unit.backup.test_backup import MARK, READER, SETTINGS, SHARD, deliveries_of, one, run, run_flow

pytestmark = pytest.mark.slow


class Scene:
    """A backup of two partitions with different leaders. Partition 0 has `keys`, in several chunks."""

    def __init__(self) -> None:
        self.world = world = Trio(table=three_replicas(2))
        self.user, self.operator = world.connect(), world.connect()
        *self.keys, self._new_key = [key for key in map(str, range(40)) if world.partition(key) == 0]
        run(self.user, world.commands.set_many(dict.fromkeys(self.keys, 1), None))
        # The numbers of these messages are ahead of the log. So the highest number is the same for later states.
        shards = (QueueName(b"%d" % number, is_tagged=False).key(0) for number in range(40))
        shard = next(shard for shard in shards if deliveries_of(self.user).partition_of(shard) == 0)
        one(self.user, shard, queue_commands.DECLARE, SETTINGS)
        one(self.user, shard, queue_commands.PRODUCE, (0, 0, 0), ((b"\1", b"", b""),) * 20)
        self._file = BytesIO()
        self._writer = BackupWriter(self._file.write, CLUSTER, MARK, 0)
        self._flow = read_states(self.operator.core, READER, self._writer)
        self._call = self._start(next(self._flow))

    def _start(self, step: object) -> Call[object]:
        assert isinstance(step, Call)
        return self.operator.call(lambda _: step, timeout=30.0).call

    def run(self, seconds: float, *, reply_delay_s: float) -> None:
        """Let time pass. The replies that nodes send meanwhile are late."""
        usual = self.world.fate
        self.world.fate = lambda address, message: reply_delay_s if type(message) is Reply else usual(address, message)
        self.world.run(seconds)
        self.world.fate = usual

    def next_call(self) -> None:
        """Wait for the replies to the present call of the backup, and start its next one."""
        while not self._call.is_done:
            self.world.run(0.01)
        self._call = self._start(self._flow.send(self._call.outcome()))

    def replace_first_key(self) -> None:
        """Move each other key one position forward, and keep the number of keys."""
        run(self.user, self.world.commands.delete(self.keys.pop(0)))
        run(self.user, self.world.commands.set(self._new_key, 1))

    def leader(self, partition: int) -> str:
        return self.world.table.partitions[partition].leader or ""

    def idle_node(self) -> str:
        (name,) = {"n1", "n2", "n3"} - {self.leader(0), self.leader(1)}
        return name

    def transfer(self, partition: int, name: str) -> None:
        self.world.become(self.world.with_leaders({partition: name}))
        self.operator.look()

    def missing_keys(self) -> set[str]:
        """Finish the backup, and return the untouched keys that it lacks."""
        try:
            while True:
                self.next_call()
        except StopIteration:
            self._writer.finish(0)
        states = Backup(self._file.getvalue()).states()
        return set(self.keys) - {key.decode() for state in states for key in state.frozen.keys.records}


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Scene:
    """A backup whose first requests have frozen the states, and whose replies take 2 s. A key has changed since."""
    monkeypatch.setattr(scans, "CHUNK_ITEMS", 5)
    scene = Scene()
    scene.run(0.01, reply_delay_s=2.0)
    scene.replace_first_key()
    return scene


def test_the_first_chunk_of_an_old_leader_is_not_continued_by_the_new_one(scene: Scene) -> None:
    scene.transfer(0, scene.idle_node())
    scene.run(2.0, reply_delay_s=3.0)
    assert scene.missing_keys() == set()


def test_the_first_chunk_is_not_continued_from_a_second_state_of_the_same_leader(scene: Scene) -> None:
    name, other = scene.leader(0), scene.leader(1)
    scene.transfer(1, name)  # the request for partition 1 replaces the state there
    scene.run(0.4, reply_delay_s=3.0)
    scene.transfer(1, other)
    scene.run(1.6, reply_delay_s=3.0)  # and the repeated one for partition 0 freezes another
    assert scene.missing_keys() == set()


def test_a_leader_that_returns_does_not_continue_with_the_state_that_it_has_kept(scene: Scene) -> None:
    name = scene.leader(0)
    scene.transfer(0, scene.idle_node())
    scene.next_call()
    scene.transfer(0, name)
    assert scene.missing_keys() == set()


@pytest.mark.parametrize("after_s", [0.0, 0.05], ids=["before the first state", "between two states"])
def test_a_backup_does_not_continue_in_a_new_cluster(after_s: float) -> None:
    world = World()
    client = world.connect()
    world.post(after_s, lambda: world.become(three_nodes(cluster=bytes(16))))
    reading = read_states(client.core, READER, BackupWriter(len, CLUSTER, MARK, 0))
    with pytest.raises(BackupError, match="formed a new cluster"):
        run_flow(client, observed(reading, len(world.table.partitions)))


# -- the check of the writer --------------------------------------------------------------------------------------


def items_of_a_state() -> list[Wire]:
    engine = Engine(Footprint())
    writes: list[Command] = [
        kv.set_command(b"key", b"\1"),
        lists.push_command(b"list", (b"\1", b"\2"), is_right=True),
        (queue_commands.DECLARE, SHARD, SETTINGS),
        queue_commands.produce_command(SHARD, ((b"\1", b"", b""),) * 2),
    ]
    for seq, command in enumerate(writes, 1):
        engine.apply(seq, (1, 0, 0, 0, 0, command))
    return [item for _, items in backup_chunks(engine, 1, 1) for item in items]


def is_written(chunks: Iterable[Wire]) -> bool:
    """Return whether the writer accepts chunks. If not, check that no reader accepts what it has written."""
    file = BytesIO()
    writer = BackupWriter(file.write, CLUSTER, MARK, 0)
    try:
        for index, chunk in enumerate(chunks):
            writer.add(0, index, 9, pack_tree(chunk))
        writer.finish(0)
    except BackupError:
        with pytest.raises(BackupError, match="its end is missing"):
            Backup(file.getvalue())
        return False
    return True


@pytest.mark.parametrize("form", [list, unpacked])
def test_each_missing_or_repeated_item_fails_the_backup(form) -> None:
    items = form(items_of_a_state())
    for place, item in enumerate(items):
        before, after = items[:place], items[place + 1 :]
        assert is_written([(0, before), (place, [item, *after])])
        assert not is_written([(0, before), (place + 1, [item, *after])])
        assert not is_written([(0, before)]), item
        assert not is_written([(0, before), (place, after)]), item
        assert not is_written([(0, before), (place, [item, item, *after])]), item


def test_the_check_does_not_hold_the_keys_of_a_partition() -> None:
    count, writer = 5_000, BackupWriter(len, CLUSTER, MARK, 0)
    writer.add(0, 0, 9, pack_tree((0, [(HEAD, 0, 0, count, 0, 0)])))
    tracemalloc.start()
    try:
        for index, first in enumerate(range(0, count, 50), 1):
            records = [(RECORD, b"%500d" % number, bytes(500), 0) for number in range(first, first + 50)]
            writer.add(0, index, 9, pack_tree((1 + first, records)))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert writer.finish(0).keys == count
    assert kept_bytes < writer.size_bytes / 10
