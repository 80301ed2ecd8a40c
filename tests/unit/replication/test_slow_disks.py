"""Replicas whose disks are all slow: writes commit at the pace of the disks, and the ISR stays as it is."""

import pytest

from tests.harness.replicas.replica_group_with_meta import ReplicaGroupWithMeta
from tests.harness.replicas.stored_replica_group import StoredReplicaGroup

pytestmark = pytest.mark.slow

STEP_S = 0.05


class SlowGroup(StoredReplicaGroup):
    """Each sync takes `sync_s`, and stores the writes that came before it began."""

    def __init__(self, *names: str) -> None:
        self.sync_s = 0.0
        self._written: dict[str, int] = {}  # the last write that waits for a sync
        self._syncing: dict[str, tuple[float, int]] = {}  # when the sync ends, and its last write
        super().__init__(*names)

    def flush(self) -> None:
        for name, manager in self.replica_manager.items():
            if (write := manager.take_write(self.now, is_sent=True)) is not None:
                self._written[name] = write.number
            if name not in self._syncing and name in self._written:
                self._syncing[name] = self.now + self.sync_s, self._written.pop(name)
            if name in self._syncing and self._syncing[name][0] <= self.now:
                manager.on_written(self._syncing.pop(name)[1], self.instant())
                self._collect(name)
        ReplicaGroupWithMeta.flush(self)


@pytest.mark.parametrize("sync_s", [0.5, 1.0, 3.0])
def test_steady_writes_commit_and_no_replica_leaves_the_isr(sync_s: float) -> None:
    """The sync of 3 s is longer than any timeout of an Append on fast disks."""
    group = SlowGroup("a", "b", "c")
    group.run(1.0)
    group.sync_s, leader = sync_s, group.rows[0].leader
    assert leader is not None
    for step in range(round(8 * sync_s / STEP_S)):
        group.write(leader, str(step))
        group.run(STEP_S)
        assert not group[leader].alter_queue.is_due
    assert str(round(4 * sync_s / STEP_S)) in [ticket for _, ticket, _ in group.answered]
