"""Requests to partitions with several replicas, with new, replaced and isolated leaders."""

import pytest

from gimmal.node.data.memory import MemoryLimits
from gimmal.node.leader.purgatory import OPERATION_BYTES_MIN
from gimmal.replication.alter_partition import AlterPartitionRequest
from gimmal.store import keys as kv
from gimmal.store.sessions import OPEN_SESSION
from gimmal.wire import commands, limits
from gimmal.wire.messages import FetchMarkedDigests, Refusal, Request
from tests.harness.cluster.data_planes import CLUSTER, NEW, ONE, PARTITIONS, DataPlanes, get, home, incr, set_
from tests.harness.commands import scan_command


@pytest.fixture
def planes() -> DataPlanes:
    """Return three nodes. n1 leads, and its no-op is committed."""
    planes = DataPlanes()
    planes.run(0.1)
    return planes


# -- a leader that is new


def take_changes(planes: DataPlanes) -> AlterPartitionRequest | None:
    """Return the request of n1 for other in-sync sets or leaders, if one is due."""
    requests = planes["n1"].take_requests()
    return None if requests is None else requests.changes


def test_requests_wait_until_the_no_op_of_the_leader_is_committed() -> None:
    planes = DataPlanes()
    numbers = planes.send("n1", incr(b"k"), get(b"k"), incr(b"k"))
    assert planes.replies == {}
    planes.settle()
    assert [planes.replies.get(number) for number in numbers] == [1, None, 2], "a read waits only for the no-op"


def test_a_delayed_read_returns_writes_of_the_previous_leader(planes: DataPlanes) -> None:
    assert planes.call("n1", set_(b"k")) == [True]
    planes.change(leader="n2")
    planes.adopt()
    (number,) = planes.send("n2", get(b"k"))
    assert number not in planes.replies
    planes.settle()
    assert planes.replies[number] == NEW + ONE


def test_a_request_with_another_epoch_is_refused_without_delay() -> None:
    planes = DataPlanes()
    (number,) = planes.send("n1", get(b"k"), epoch=2)
    assert planes.replies == {number: Refusal.MOVED}
    planes.send("n1", get(b"k"), epoch=1)
    assert len(planes.replies) == 1


def test_the_size_of_delayed_operations_is_limited() -> None:
    planes = DataPlanes()
    planes.send("n1", *[get(b"k")] * (limits.DELAYED_BYTES_MAX // OPERATION_BYTES_MIN + 1))
    (number,) = planes.send("n1", get(b"k"))
    assert planes.replies == {number: Refusal.OVERLOADED}


def test_delayed_operations_end_at_the_timeout_of_their_client() -> None:
    planes = DataPlanes()
    planes.cuts = {"n3"}  # without both followers, n1 would transfer its leadership
    planes.send("n1", incr(b"k"))
    planes.run(7)
    planes.cuts = set()
    planes.run(3)
    assert planes.replies == {}
    assert planes.call("n1", get(b"k")) == [None]


# -- a leader that is deposed


def test_a_replaced_leader_reports_writes_as_unknown_and_refuses_delayed_operations(planes: DataPlanes) -> None:
    planes.cuts = {"n1"}
    written = planes.send("n1", incr(b"k"), incr(b"k"))
    planes.change(leader="n2")
    planes.adopt()
    assert [planes.replies[number] for number in written] == [Refusal.UNDECIDED] * 2
    waiting = planes.send("n2", get(b"k"), incr(b"k"))
    planes.change(leader="n3")
    planes.adopt()
    assert [planes.replies[number] for number in waiting] == [Refusal.MOVED] * 2
    assert planes["n1"].status()["moved"] == 0
    assert planes["n2"].status()["moved"] == 2


def test_a_leader_that_is_elected_again_reports_earlier_writes_as_unknown(planes: DataPlanes) -> None:
    planes.cuts = {"n1"}
    written = planes.send("n1", incr(b"k"))
    planes.change(leader="n1")
    planes.adopt()
    assert [planes.replies[number] for number in written] == [Refusal.UNDECIDED]
    planes.cuts = set()
    planes.run(1.0)  # the leader sends the lost messages again
    assert planes.call("n1", get(b"k")) == [NEW + b"\x01"], "the write was committed"


def test_a_new_incarnation_reports_earlier_writes_as_unknown(planes: DataPlanes) -> None:
    planes.cuts = {"n1"}
    (number,) = planes.send("n1", incr(b"k"))
    planes["n1"].adopt(planes.table, 77, planes.instant())
    planes.end_turn("n1")
    assert planes.replies == {number: Refusal.UNDECIDED}


def test_a_read_that_waits_for_an_expiry_is_moved_to_the_new_leader(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k", ttl_ms=100))
    planes.cuts = {"n1"}
    planes.now += 0.2
    (number,) = planes.send("n1", get(b"k"))
    planes.change(leader="n2")
    planes.adopt()
    assert planes.replies[number] == Refusal.MOVED


# -- an isolated leader


def test_writes_with_too_few_in_sync_replicas_are_refused_before_they_are_logged(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k"))
    planes.fence("n2")
    planes.fence("n3")
    planes.change(in_sync=planes.in_sync("n1"))
    planes.adopt()
    last = planes.replica("n1", b"k").log.last
    assert planes.call("n1", set_(b"k"), incr(b"k")) == [Refusal.NOT_ENOUGH_REPLICAS] * 2
    assert planes.replica("n1", b"k").log.last == last
    assert planes.call("n1", get(b"k")) == [NEW + ONE], "committed values can be read"


def test_a_new_isolated_leader_refuses_all_operations(planes: DataPlanes) -> None:
    planes.fence("n2")
    planes.fence("n3")
    planes.change(leader="n1", in_sync=planes.in_sync("n1"))
    planes.adopt()
    assert planes.call("n1", get(b"k"), set_(b"k")) == [Refusal.NOT_ENOUGH_REPLICAS] * 2


def test_reads_of_expired_keys_do_not_fill_the_log_of_an_isolated_leader(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k", ttl_ms=100))
    planes.fence("n2")
    planes.fence("n3")
    planes.change(in_sync=planes.in_sync("n1"))
    planes.adopt()
    planes.run(1.0)
    last = planes.replica("n1", b"k").log.last
    assert planes.call("n1", *[get(b"k")] * 5, epoch=1) == [Refusal.NOT_ENOUGH_REPLICAS] * 5
    planes.call("n1", get(b"k"))  # a read from any replica
    assert planes.replica("n1", b"k").log.last == last


@pytest.mark.source_only
@pytest.mark.slow
def test_reads_of_expired_keys_do_not_fill_the_log_while_a_replica_hangs(
    planes: DataPlanes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each read would log an expiry until the meta group fences the replica."""
    monkeypatch.setattr(limits, "UNCOMMITTED_BYTES_MAX", 10 * commands.ENTRY_BYTES)
    planes.call("n1", set_(b"k", ttl_ms=100))
    planes.cuts = {"n2"}
    planes.now += 1
    last = planes.replica("n1", b"k").log.last
    results = planes.call("n1", *[get(b"k")] * 100, epoch=1)
    assert results == ["nothing"] * 11 + [Refusal.OVERLOADED] * 89
    assert planes.call("n1", get(b"k")) != ["nothing"], "a read from any replica"
    assert planes.replica("n1", b"k").log.last == last + 11 + 1, "the reads that wait, and the timer of expiry"


# -- expiry and eviction


def test_a_read_of_an_expired_key_returns_when_the_expiry_is_committed(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k", ttl_ms=100))
    planes.now += 0.2
    (number,) = planes.send("n1", get(b"k"))
    assert number not in planes.replies
    planes.settle()
    assert planes.replies[number] is None
    assert planes["n1"].status()["expired"] == 1
    planes.run(0.1)
    assert [planes[name].status()["entries"] for name in ("n1", "n2", "n3")] == [0, 0, 0]


def test_only_the_leader_expires_keys(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k", ttl_ms=500))
    planes.run(0.1)
    planes.cuts = {"n1"}
    planes.run(2)
    assert planes["n2"].status()["entries"] == 1
    assert planes["n2"].status()["expired"] == 0


def test_a_new_leader_expires_earlier_keys(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k", ttl_ms=500))
    planes.change(leader="n2")
    planes.adopt()
    planes.run(2)
    assert planes["n2"].status()["expired"] == 1
    assert [planes[name].status()["entries"] for name in ("n1", "n2", "n3")] == [0, 0, 0]


def test_no_more_keys_are_evicted_than_necessary() -> None:
    planes = DataPlanes(memory=MemoryLimits(max_entries=10, policy="lru"))
    planes.run(0.1)
    for turn in range(5):
        assert planes.call("n1", *(set_(b"%d-%d" % (turn, number)) for number in range(6))) == [True] * 6
    facts = planes["n1"].status()
    assert (facts["entries"], facts["evicted"]) == (10, 20)
    planes.run(0.1)
    assert [planes[name].status()["entries"] for name in ("n2", "n3")] == [10, 10]


def test_the_writes_of_one_turn_evict_one_key_each() -> None:
    planes = DataPlanes(memory=MemoryLimits(max_entries=10, policy="lru"))
    planes.run(0.1)
    planes.call("n1", *(set_(b"k%d" % number) for number in range(100)))
    facts = planes["n1"].status()
    assert (facts["entries"], facts["evicted"]) == (10, 90)


# -- reads from any replica


def test_any_replica_serves_reads_with_epoch_0(planes: DataPlanes) -> None:
    planes.call("n1", set_(b"k"))
    planes.run(0.1)
    for name in ("n2", "n3"):
        assert planes.call(name, get(b"k"), (kv.EXISTS, b"k")) == [NEW + ONE, True]
        assert planes.call(name, get(b"k"), epoch=1) == [Refusal.MOVED]
        assert planes.call(name, incr(b"k")) == [Refusal.MOVED]


def test_a_replica_without_data_of_its_leader_refuses_reads() -> None:
    planes = DataPlanes()
    assert planes.call("n2", get(b"k")) == [Refusal.MOVED]


def test_a_replica_refuses_keys_of_other_partitions(planes: DataPlanes) -> None:
    elsewhere = (home(get(b"k")) + 1) % 4
    for name in ("n1", "n2"):
        operations = ((1, elsewhere, 0, 0, 0, get(b"k")), (2, elsewhere, 0, 0, 0, (kv.GET_MANY, (b"k",))))
        planes[name].receive(b"peer", Request(CLUSTER, 0, 0, 1, 0, 5_000, operations), planes.instant())
        planes.end_turn(name)
        assert planes.replies == dict.fromkeys((1, 2), Refusal.INVALID)
        planes.replies.clear()


def test_scans_of_followers_have_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCAN_TURN_MAX", 500)
    planes, scan = DataPlanes(), scan_command(b"")
    planes.settle()
    results = planes.call("n2", *[scan] * 100)
    assert 0 < results.count(Refusal.OVERLOADED) < 100
    assert planes.call("n2", scan) == [((0,), ())], "the budget is new in each turn"


# -- requests to the meta group


def test_a_node_repeats_its_isr_request_after_it_has_registered_again(planes: DataPlanes) -> None:
    planes.cuts = {"n3"}
    planes.send("n1", set_(b"k"))
    planes.run(0.5)
    request = take_changes(planes)
    assert request is not None
    planes["n1"].adopt(planes.table, 0, planes.instant())
    assert take_changes(planes) is None
    planes.adopt("n1")
    assert take_changes(planes) == request
    assert take_changes(planes) is None


def test_an_isolated_leader_does_not_expire_sessions() -> None:
    """Otherwise its log would grow every ten seconds until followers are back."""
    planes = DataPlanes()
    planes.run(0.1)
    assert planes.call("n1", *[(OPEN_SESSION,)] * 50)[0]
    for name in ("n2", "n3"):
        planes.fence(name)
    planes.change(in_sync=planes.in_sync("n1"), eligible=planes.in_sync("n2", "n3"))
    planes.cuts |= {"n2", "n3"}
    planes.adopt("n1")
    before = planes["n1"].status()["log_bytes"]
    planes.now += limits.SESSION_IDLE_MS_MAX / 1000
    for _ in range(10):
        planes.now += 11.0
        planes.run(0.1)
    assert planes["n1"].status()["log_bytes"] == before
    for name in ("n2", "n3"):
        planes.unfence(name)
    planes.cuts.clear()
    planes.adopt()
    planes.run(0.5)
    planes.change(in_sync=planes.in_sync("n1", "n2", "n3"), eligible=())
    planes.adopt()
    planes.now += 11.0
    planes.run(0.5)
    assert not planes.replica("n1", b"k").engine.sessions.write_sessions


# -- controlled shutdown


def test_the_only_in_sync_replica_shuts_down_after_others_have_caught_up(planes: DataPlanes) -> None:
    planes.change(in_sync=planes.in_sync("n1"), eligible=planes.in_sync("n2"))
    planes.cuts |= {"n2", "n3"}
    planes.adopt()
    planes["n1"].leave(planes.instant())
    planes.run(0.2)
    assert not planes["n1"].has_left, "its data would be lost"
    planes.cuts.clear()
    planes.run(1.0)
    request = take_changes(planes)
    assert request is not None
    assert not request.is_transfer, "the first request is for the ISR"
    planes.change(in_sync=planes.in_sync("n1", "n2", "n3"), eligible=())
    planes["n1"].on_request_answered(request.number, planes.table.version, planes.instant())
    planes.adopt()
    planes.run(0.2)
    assert not planes["n1"].has_left
    request = take_changes(planes)
    assert request is not None
    assert {change[3] for change in request.changes} == {"n2", "n3"}
    planes.change(leader="n2")
    planes.adopt()
    assert planes["n1"].has_left


def test_the_only_live_node_shuts_down_at_once(planes: DataPlanes) -> None:
    for name in ("n2", "n3"):
        planes.fence(name)
    planes.change(in_sync=planes.in_sync("n1"), eligible=planes.in_sync("n2", "n3"))
    planes.adopt("n1")
    planes["n1"].leave(planes.instant())
    assert planes["n1"].has_left


def test_the_only_replica_serves_reads_only_with_a_lease() -> None:
    """Another process may have registered its name and restarted the partition empty."""
    planes = DataPlanes("n1")
    planes.run(0.1)
    assert planes.call("n1", set_(b"k"), get(b"k"), epoch=1)[0] is True
    planes["n1"].on_lease(planes.now)
    assert planes.call("n1", set_(b"k"), get(b"k"), epoch=1) == [Refusal.NOT_ENOUGH_REPLICAS] * 2
    assert planes.call("n1", get(b"k")) == [NEW + ONE], "a read from any replica"
    planes["n1"].on_lease(planes.now + 1)
    assert planes.call("n1", set_(b"k"), epoch=1) == [True]


def test_the_status_counts_replicas_that_are_being_added() -> None:
    planes = DataPlanes()
    planes.change(replicas=("n1", "n2"), adding=("n3",), in_sync=planes.in_sync("n1", "n2"))
    planes.adopt()
    assert [planes[name].status()["replicas_filling"] for name in ("n1", "n2", "n3")] == [0, 0, PARTITIONS]
    planes.change(in_sync=planes.in_sync("n1", "n2", "n3"))
    planes.adopt()
    assert planes["n3"].status()["replicas_filling"] == 0


def test_an_unassigned_leader_refuses_its_requests() -> None:
    planes = DataPlanes()
    planes.run(0.1)
    (number,) = planes.send("n1", set_(b"k"))
    planes.change(replicas=("n2", "n3"), leader="n2", in_sync=planes.in_sync("n2", "n3"))
    planes.adopt("n1")
    assert planes.replies[number] == Refusal.UNDECIDED
    assert planes.call("n1", set_(b"k"), get(b"k")) == [Refusal.MOVED, Refusal.MOVED]
    assert planes["n1"].status()["partitions_held"] == 0


def test_the_digests_omit_unassigned_followers() -> None:
    planes = DataPlanes()
    planes.run(0.1)
    digests = planes["n3"].serving.components.marked_digests
    assert digests.answer(FetchMarkedDigests(b"", 0, 0, 0, 1, (0,), may_log=False)) == (0, (), True)
    planes.change(replicas=("n1", "n2"), in_sync=planes.in_sync("n1", "n2"))
    planes.adopt()
    assert digests.answer(FetchMarkedDigests(b"", 0, 0, 0, 2, (0,), may_log=False)) == (-1, (), False)
    assert planes["n3"].status()["partitions_held"] == 0
