"""A node that registers without its stored replicas loses nothing: they count again when their directory returns."""

import pytest

from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.meta.state import START_EMPTY, START_SINGLE_EMPTY, MetaState
from gimmal.cluster.table import COMPLETE, DAMAGED, ReturnedReplica
from gimmal.wire.codec import pack_tree, unpack_tree
from tests.harness.cluster.meta_states import Meta, registration


def start(meta: Meta, name: str, *processes: int, last: int = 0, state: int = COMPLETE) -> None:
    """Register the last of the processes that have used a data directory. Its replica ends at entry `last`."""
    if meta.table.node(name) is not None:
        meta.fence(name)
    starts = tuple((registration(name, process).uuid, state) for process in processes)
    member = registration(name, processes[-1], stores_replicas=True)
    assert meta.do(commands.REGISTER, tuple(member), (starts, ((0, 1, last),) if last else (), 0)).value


def displaced_single_replica(on_loss: str = START_SINGLE_EMPTY) -> Meta:
    meta = Meta("ab", ("a",), on_loss)
    start(meta, "a", 1, 2, last=5)
    start(meta, "a", 3)
    return meta


def test_a_single_replica_on_a_disk_does_not_start_empty_and_returns_with_its_directory() -> None:
    meta = displaced_single_replica()
    assert meta.row(0).is_lost
    start(meta, "a", 3, 4)
    meta.state = MetaState.from_wire(unpack_tree(pack_tree(meta.state.to_wire())))
    assert meta.row(0).is_lost
    start(meta, "a", 2, 5, last=7)
    assert (meta.row(0).leader, meta.row(0).reset_epoch, meta.state.displaced) == ("a", 0, {})


@pytest.mark.parametrize(("had_disk", "has_disk"), [(True, False), (False, True), (False, False)])
def test_a_single_replica_starts_empty_only_if_neither_process_has_a_disk(had_disk: bool, has_disk: bool) -> None:
    meta = Meta("ab", ("a",), START_SINGLE_EMPTY)
    if had_disk:
        start(meta, "a", 1, 2, last=5)
    meta.fence("a")
    meta.register("a", 3, stores_replicas=has_disk)
    assert meta.row(0).is_lost == (had_disk or has_disk)


def test_a_cluster_that_is_configured_so_starts_empty_also_with_disks() -> None:
    meta = displaced_single_replica(START_EMPTY)
    assert meta.row(0).leader == "a"
    assert meta.row(0).reset_epoch
    assert not meta.state.displaced


def test_two_of_three_replicas_return_after_empty_nodes_have_had_all_names() -> None:
    meta = Meta("abc", ("abc",))
    meta.fence("a", "b", "c")
    for name in "abc":
        start(meta, name, 2)
    assert meta.row(0).is_lost
    start(meta, "c", 1, 3, last=7)
    assert meta.row(0).leader is None
    start(meta, "a", 1, 3, last=6)
    assert (meta.row(0).leader, meta.row(0).reset_epoch) == ("c", 0)


def last_candidate(meta: Meta, order: str = "ab") -> Meta:
    """Let the two in-sync nodes restart: "a" with a log that has lost entry 7, and "b" without its directory."""
    meta.alter(0, "ab")
    meta.fence("a", "b")
    for name in order:
        if name == "a":
            start(meta, "a", 1, 2, last=6)
        else:
            start(meta, "b", 2)
    return meta


def test_a_restored_log_waits_for_a_displaced_one_that_may_be_longer() -> None:
    for order in ("ab", "ba"):
        meta = last_candidate(Meta("abc", ("abc",)), order)
        meta.do(partition_commands.ELECT_RETURNED, meta.table.version)
        assert meta.row(0).leader is None
        start(meta, "b", 1, 3, last=7)
        assert (meta.row(0).leader, meta.row(0).reset_epoch) == ("b", 0)


@pytest.mark.parametrize("had_disk", [True, False])
def test_a_node_that_restarts_in_memory_is_awaited_only_if_it_had_a_disk(had_disk: bool) -> None:
    meta = Meta("ab", ("ab",))
    meta.fence("a", "b")
    if had_disk:
        start(meta, "b", 1, 2, last=7)
        meta.fence("b")
    meta.register("b", 3, stores_replicas=False)
    start(meta, "a", 1, 2, last=6)
    assert meta.row(0).leader == (None if had_disk else "a")


def test_an_operator_ends_the_wait_for_a_displaced_replica() -> None:
    meta = last_candidate(Meta("abc", ("abc",)))
    assert meta.do(partition_commands.RECOVER, meta.table.version, ((0, ("a",)),)).value == 1
    start(meta, "a", 2, 3, last=6)
    assert meta.row(0).leader == "a"


def test_a_cluster_that_would_start_empty_does_not_wait_for_a_displaced_replica() -> None:
    assert last_candidate(Meta("abc", ("abc",), START_EMPTY)).row(0).leader == "a"


def test_a_displaced_replica_does_not_count_after_writes_have_committed_without_it() -> None:
    meta = Meta("abc", ("abc",))
    meta.fence("b", "c")
    start(meta, "b", 2)
    start(meta, "c", 1, 2, last=7)
    meta.alter(0, "ac")
    meta.fence("a", "c")
    start(meta, "b", 1, 3, last=7)
    assert not meta.row(0).returned


def test_a_displaced_replica_does_not_count_after_its_loss_was_accepted() -> None:
    meta = Meta("abc", ("abc",))
    meta.fence("a", "b", "c")
    for name in "abc":
        start(meta, name, 2)
    meta.recover()
    start(meta, "c", 1, 3, last=7)
    assert not meta.row(0).returned


def test_a_damaged_replica_is_still_damaged_when_it_returns() -> None:
    meta = Meta("ab", ("a",))
    start(meta, "a", 1, 2, last=5, state=DAMAGED)
    start(meta, "a", 3)
    start(meta, "a", 2, 4, last=5)
    assert meta.row(0).leader is None
    assert meta.row(0).returned == (ReturnedReplica("a", meta.incarnation("a"), DAMAGED, 1, 5),)


def test_a_process_that_has_not_ended_leads_again_whatever_end_it_had_at_its_start() -> None:
    meta = Meta("ab", ("ab",))
    meta.fence("a", "b")
    start(meta, "a", 2)
    start(meta, "b", 1, 2, last=5, state=DAMAGED)
    start(meta, "a", 1)
    assert (meta.row(0).leader, meta.row(0).reset_epoch) == ("a", 0)


def test_a_lost_partition_comes_back_from_the_node_to_which_it_was_given() -> None:
    meta = displaced_single_replica()
    meta.fence("a")
    assert meta.do(partition_commands.REASSIGN, ((0, meta.row(0).version, ("b",)),)).value == 1
    meta.do(commands.REMOVE_NODE, "a", meta.incarnation("a"))
    assert (meta.table.node("a"), meta.row(0).is_lost) == (None, True)
    start(meta, "a", 2, 4, last=7)
    assert (meta.row(0).leader, meta.row(0).replicas, meta.row(0).reset_epoch) == ("a", ("a",), 0)


def test_a_complete_replica_comes_back_also_if_a_damaged_one_was_faster() -> None:
    meta = Meta("abcdef", ("abc",))
    meta.fence("a", "b", "c")
    for name in "abc":
        start(meta, name, 2)
    assert meta.do(partition_commands.REASSIGN, ((0, meta.row(0).version, ("d", "e", "f")),)).value == 1
    start(meta, "a", 1, 3, last=3, state=DAMAGED)
    start(meta, "b", 1, 3, last=7)
    assert (meta.row(0).leader, meta.row(0).replicas, meta.row(0).reset_epoch) == ("b", ("a", "b", "f"), 0)


@pytest.mark.parametrize("displaced", [((0, ()),), ((0, ((b"short", True, 0, 0, 0),)),), (("0", ()),), (5,)])
def test_a_snapshot_with_malformed_displaced_replicas_is_refused(displaced: object) -> None:
    with pytest.raises((ValueError, TypeError)):
        MetaState.from_wire((*Meta().state.to_wire()[:-1], displaced))
