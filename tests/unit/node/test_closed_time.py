"""The time in which a single node does not run counts, also after its wall clock was wrong."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.schedules import LIST_SCHEDULES, SCHEDULE
from gimmal.types import Instant
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.data_planes import get, set_
from tests.harness.cluster.stored_node import StoredNode

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
SHARD = b"{reports/0}"


class Store(StoredNode):
    """A node whose wall clock is `ahead_ms` wrong."""

    ahead_ms = 0

    def instant(self) -> Instant:
        seconds, unix_ms = super().instant()
        return Instant(seconds, unix_ms + self.ahead_ms)

    def has(self, key: bytes) -> bool:
        record = self.ask(get(key))
        assert isinstance(record, bytes | None)
        return record is not None

    def reopen(self, closed_s: float, ahead_ms: int) -> None:
        self.kill()
        self.seconds += closed_s
        self.ahead_ms = ahead_ms
        self.start()

    def restore(self) -> None:
        self.wait(2.0)  # the node leads the meta group before it has read its log
        super().restore()


def test_closed_time_counts_after_the_clock_was_a_year_ahead_once() -> None:
    store = Store()
    store.reopen(1, 365 * DAY_MS)
    store.ask(set_(b"kept", ttl_ms=DAY_MS))
    store.ask((queue_commands.DECLARE, SHARD, given_of()))
    store.ask((SCHEDULE, SHARD, b"nightly", (0, b"0 3 * * *", b""), (b"report", b"", 0, 0)))
    store.wait(0.1)
    store.reopen(1, 0)
    store.ask(set_(b"token", ttl_ms=20_000))
    store.reopen(25, 0)
    assert [store.has(b"token"), store.has(b"kept")] == [False, True]
    store.wait(0.1)
    ((_, _, _, next_ms),) = store.ask((LIST_SCHEDULES, SHARD))
    assert 0 < next_ms - store.instant().unix_ms <= DAY_MS


@pytest.mark.parametrize("wrong_starts", [1, 3])
def test_starts_with_a_clock_that_is_behind_expire_nothing(wrong_starts: int) -> None:
    store = Store()
    store.ask(set_(b"kept", ttl_ms=DAY_MS))
    store.ask(set_(b"token", ttl_ms=200_000))
    for number in range(wrong_starts):  # as on a machine without a battery, before it has reached a time server
        store.reopen(10, -(365 + number) * DAY_MS)
    store.reopen(10, 0)
    assert [store.has(b"token"), store.has(b"kept")] == [True, True]
    assert abs(int(store.core.status(store.instant())["clock_offset_ms"])) < 100
    store.reopen(200, 0)
    assert [store.has(b"token"), store.has(b"kept")] == [False, True]


@pytest.mark.parametrize("step_ms", [-DAY_MS, DAY_MS])
def test_a_clock_that_is_set_while_the_node_runs_changes_no_duration_also_after_restarts(step_ms: int) -> None:
    store = Store()
    store.ask(set_(b"token", ttl_ms=100_000))
    store.ahead_ms = step_ms
    store.wait(5)
    assert abs(int(store.core.status(store.instant())["clock_offset_ms"])) < 100
    store.reopen(70, step_ms)
    assert store.has(b"token")
    store.reopen(30, step_ms)
    assert not store.has(b"token")
