"""WATCH at the leader: what answers it, what does not, and what it may cost."""

from itertools import count
from typing import Any

import pytest

from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.watches import WATCHES_PER_TURN, Watches
from gimmal.store import keys as kv
from gimmal.store.key_state import version_of
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.messages import Refusal
from tests.harness.cluster.data_planes import ONE, DataPlanes, get, incr, set_
from tests.harness.cluster.leaderships import component_of
from tests.harness.commands import set_many_command

KEY = b"k"
_watchers = count(1)


def watch(version: int | None, key: bytes = KEY, wait_ms: int = 60_000, watcher: int = 0) -> Command:
    return kv.WATCH, key, version, watcher or next(_watchers), wait_ms


def ready(*names: str, memory: MemoryLimits | None = None) -> DataPlanes:
    planes = DataPlanes(*names, memory=memory)
    planes.settle()
    return planes


def stored(planes: DataPlanes, ttl_ms: int = 0) -> int:
    """Set the key, and return its version."""
    planes.call("n1", set_(KEY, ttl_ms=ttl_ms))
    return version_of(planes.call("n1", get(KEY))[0])


def waiting(planes: DataPlanes) -> Any:
    return planes["n1"].status()["watches_waiting"]


def test_another_version_is_answered_at_once() -> None:
    planes = ready()
    assert planes.call("n1", watch(7), watch(None), watch(0, wait_ms=0)) == [None, None, kv.UNCHANGED]
    stored(planes)
    assert planes.call("n1", watch(0)) == planes.call("n1", get(KEY))
    assert waiting(planes) == 0


@pytest.mark.parametrize(
    "write",
    [
        set_(KEY),
        incr(KEY),
        set_many_command((KEY, ONE)),
        kv.delete_command(KEY),
        (kv.DELETE_MANY, (KEY,)),
    ],
)
def test_a_write_is_seen_when_it_has_committed(write: Command) -> None:
    planes = ready()
    (number,) = planes.send("n1", watch(stored(planes)))
    planes.send("n1", write)
    assert number not in planes.replies
    planes.settle()
    assert [planes.replies[number]] == planes.call("n1", get(KEY))
    assert planes.replica("n1", KEY).engine.keys.on_change is None


def test_expiry_and_eviction_are_changes() -> None:
    planes = ready()
    (number,) = planes.send("n1", watch(stored(planes, ttl_ms=500)))
    planes.run(0.6)
    assert planes.replies[number] is None

    planes = ready("n1", memory=MemoryLimits(max_entries=1, policy="lru"))
    (number,) = planes.send("n1", watch(stored(planes)))
    planes.call("n1", set_(b"other"))
    planes.run(0.1)
    assert planes.replies[number] is None


def test_an_expired_key_is_not_returned() -> None:
    planes = ready()
    stored(planes, ttl_ms=500)
    planes.now += 1
    assert planes.call("n1", watch(7)) == [None]


def test_a_new_ttl_a_refused_write_and_other_keys_are_no_change() -> None:
    planes = ready()
    (number,) = planes.send("n1", watch(stored(planes), wait_ms=1_000))
    planes.call("n1", kv.set_ttl_command(KEY, ttl_ms=60_000), kv.set_command(KEY, ONE, flags=kv.NX), set_(b"{k}2"))
    planes.run(0.9)
    assert number not in planes.replies
    planes.run(0.2)
    assert planes.replies[number] is kv.UNCHANGED


def test_without_a_version_it_waits_until_the_key_is_gone() -> None:
    planes = ready()
    stored(planes)
    (number,) = planes.send("n1", watch(None))
    planes.call("n1", kv.delete_command(KEY), set_(KEY))
    assert number not in planes.replies
    planes.call("n1", kv.delete_command(KEY))
    assert planes.replies[number] is None


def test_a_leader_without_a_lease_asks_its_followers_first() -> None:
    planes = ready()
    stored(planes)
    planes["n1"].on_lease(0.0)
    (number,) = planes.send("n1", watch(0), epoch=1)
    assert number not in planes.replies
    planes.settle()
    assert planes.replies[number].endswith(ONE)


def test_the_next_leader_has_the_change() -> None:
    planes = ready()
    (number,) = planes.send("n1", watch(0))
    planes.change(leader="n2")
    planes.adopt()
    planes.settle()
    assert (planes.replies[number], waiting(planes)) == (Refusal.MOVED, 0)
    planes.call("n2", set_(KEY))
    assert planes.call("n2", watch(0))[0].endswith(ONE)


def test_idle_watches_log_nothing_and_are_answered_in_batches() -> None:
    planes = ready()
    last = planes.replica("n1", KEY).log.last
    numbers = planes.send("n1", *(watch(0) for _ in range(WATCHES_PER_TURN + 1)))
    planes.run(1.0)
    assert (planes.replica("n1", KEY).log.last, waiting(planes)) == (last, len(numbers))
    planes.call("n1", set_(KEY))
    assert waiting(planes) == 1
    assert planes["n1"].next_deadline() < planes.now
    planes.run(0.05)
    assert all(planes.replies[number].endswith(ONE) for number in numbers)


def test_a_request_replaces_the_one_with_its_number() -> None:
    planes = ready()
    planes.send("n1", watch(0, watcher=9), watch(0, watcher=9))
    assert waiting(planes) == 1
    planes.sent = 0  # an earlier request arrives late
    planes.send("n1", watch(0, watcher=9, wait_ms=0))
    assert waiting(planes) == 1
    planes.sent = 2
    assert planes.call("n1", watch(0, watcher=9, wait_ms=0)) == [kv.UNCHANGED]
    assert waiting(planes) == 0


@pytest.mark.slow
def test_watches_have_a_limit_and_end_with_their_connection() -> None:
    planes = ready("n1")
    numbers = planes.send("n1", *(watch(0) for _ in range(limits.CONSUMES_BYTES_MAX // 1_024 + 10)))
    assert planes.replies[numbers[-1]] == Refusal.OVERLOADED
    planes["n1"].on_connection_ended(b"peer", planes.instant())
    assert (waiting(planes), planes["n1"].status()["consume_bytes"]) == (0, 0)
    assert len(component_of(planes["n1"], Watches)._timeouts) == 0


def test_a_client_that_does_not_read_gets_a_limited_number_of_values() -> None:
    planes = ready("n1")
    numbers = planes.send("n1", *(watch(0) for _ in range(2_000)))
    planes.send("n1", set_(KEY, bytes(60_000)))
    assert waiting(planes) > 1_900
    planes.run(2.0)
    assert planes.replies[numbers[-1]] == Refusal.OVERLOADED
