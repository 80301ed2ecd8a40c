"""The election of a leader from replicas that restarted nodes have restored from their disks."""

from typing import Any

import pytest

from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.meta.autopilot import ReturnedElections
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.commands import Restored
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.table import COMPLETE, DAMAGED, UNSYNCED, Table
from gimmal.errors import RemoteProtocolError
from tests.harness.cluster.meta_states import Meta, registration


def all_failed(names: str = "abc", holders: tuple[str, ...] = ("abc",)) -> Meta:
    meta = Meta(names, holders)
    meta.fence(*names)
    return meta


def end_wait(meta: Meta) -> None:
    """Continue without the replicas that have not returned."""
    assert meta.do(partition_commands.ELECT_RETURNED, meta.table.version).value


def test_nodes_that_fail_together_all_stay_eligible() -> None:
    meta = Meta()
    assert meta.fence("a", "b", "c").outcome == Outcome.DONE
    assert meta.shown(0) == "none/2 isr - elr abc"
    assert meta.fence("a", "b").outcome == Outcome.REFUSED


def test_a_node_that_is_not_alive_does_not_prevent_the_fencing_of_others() -> None:
    meta = Meta()
    meta.fence("a")
    assert meta.fence("a", "b").outcome == Outcome.DONE
    assert meta.shown(0) == "c/2 isr c elr b"


def test_the_replica_with_the_greatest_end_leads_after_a_restart_of_all_nodes() -> None:
    meta = all_failed()
    meta.restart("a", (1, 7))
    assert meta.shown(0) == "none/2 isr - elr bc returned a", "the disk of a may have an older copy"
    meta.restart("b", (1, 9))
    assert meta.shown(0) == "none/2 isr - elr c returned ab", "the table may have gone back with that copy"
    meta.restart("c", (1, 8))
    assert meta.shown(0) == "b/3 isr b elr - returned ac"
    assert meta.row(0).reset_epoch == 0


def test_the_wait_for_the_last_replica_ends_without_a_loss() -> None:
    meta = all_failed()
    meta.restart("a", (1, 7))
    assert meta.do(partition_commands.ELECT_RETURNED, meta.table.version).value == 0, "one of three"
    meta.restart("b", (1, 9))
    end_wait(meta)
    assert (meta.shown(0), meta.row(0).reset_epoch) == ("b/3 isr b elr c returned a", 0)


@pytest.mark.parametrize(("restored", "elected"), [(2, 3), (7, 8), (2**40, 3)])
def test_the_next_epoch_is_later_than_those_of_restored_replicas(restored: int, elected: int) -> None:
    meta = all_failed("a", ("a",))
    meta.restart("a", (restored, 7))
    assert meta.row(0).epoch == elected


def test_a_later_epoch_counts_more_than_more_entries() -> None:
    meta = all_failed()
    meta.restart("a", (1, 900))
    meta.restart("b", (2, 7))
    end_wait(meta)
    assert meta.row(0).leader == "b"


def test_leaders_of_equal_replicas_are_balanced() -> None:
    meta = all_failed("abc", ("abc", "abc", "abc", "abc"))
    meta.restart("a", *[(1, 5)] * 4)
    meta.restart("b", *[(1, 5)] * 4)
    end_wait(meta)
    assert [row.leader for row in meta.table.partitions] == ["a", "b", "a", "b"]


def test_returned_replicas_do_not_count_when_writes_commit_without_them() -> None:
    meta = all_failed()
    meta.restart("a", (1, 7))
    meta.restart("b", (1, 9))
    end_wait(meta)
    meta.alter(0, "ab")
    assert meta.shown(0) == "b/3 isr ab elr -"
    meta.fence("a", "b")
    meta.restart("c", (1, 8))
    assert meta.shown(0) == "none/4 isr - elr ab"


def test_a_replica_that_never_failed_leads_before_restored_ones() -> None:
    meta = all_failed()
    meta.restart("a", (1, 9))
    meta.unfence("c")
    assert meta.shown(0) == "c/3 isr c elr b returned a"


def test_a_single_replica_continues() -> None:
    meta = all_failed("a", ("a",))
    meta.restart("a", (1, 7))
    assert meta.shown(0) == "a/3 isr a elr -"
    assert meta.row(0).reset_epoch == 0


def test_a_replica_that_was_not_needed_does_not_return() -> None:
    meta = Meta()
    meta.fence("a")
    meta.restart("a", (1, 7))
    assert meta.shown(0) == "c/2 isr bc elr -"


def test_an_older_copy_of_a_directory_does_not_return() -> None:
    meta = all_failed()
    older = Restored(((b"another start---", COMPLETE),), ((0, 1, 99),))
    assert meta.do(commands.REGISTER, tuple(registration("a", 2)), tuple(older)).outcome == Outcome.DONE
    assert meta.shown(0) == "none/2 isr - elr bc"


# -- incomplete replicas


def test_unsynced_replicas_wait_for_the_others() -> None:
    meta = all_failed()
    meta.restart("a", (1, 9), state=UNSYNCED)
    meta.restart("b", (1, 7), state=UNSYNCED)
    assert meta.row(0).leader is None
    meta.restart("c", (1, 8), state=UNSYNCED)
    row = meta.row(0)
    assert (row.leader, row.reset_epoch, row.survivor) == ("a", row.epoch, "a"), "writes may be lost"
    assert meta.shown(0) == "a/3 isr a elr -"


def test_an_unsynced_replica_with_the_greatest_end_has_all_writes_of_a_complete_one() -> None:
    meta = all_failed()
    meta.restart("a", (1, 9), state=UNSYNCED)
    meta.restart("b", (1, 7))
    end_wait(meta)
    assert (meta.row(0).leader, meta.row(0).reset_epoch) == ("a", 0)


def test_an_incomplete_replica_stays_so_until_it_is_in_sync_again() -> None:
    meta = all_failed()
    meta.restart("a", (1, 9), state=UNSYNCED)
    meta.fence("a")
    meta.restart("a", (1, 9))
    assert [replica.state for replica in meta.row(0).returned] == [UNSYNCED]
    meta.restart("b", (1, 7))
    end_wait(meta)
    meta.fence("a", "b")
    meta.restart("a", (1, 9))
    assert [replica.state for replica in meta.row(0).returned] == [COMPLETE, COMPLETE]


def test_the_wait_for_unsynced_writes_can_be_ended_if_enough_replicas_are_back() -> None:
    meta = all_failed("abc", ("abc", "abc"))
    meta.restart("a", (1, 9), (1, 9), state=UNSYNCED)
    assert meta.do(partition_commands.ELECT_RETURNED, meta.table.version).value == 0, "one of three"
    version = meta.table.version
    meta.restart("b", (1, 7), (1, 10), state=UNSYNCED)
    assert meta.do(partition_commands.ELECT_RETURNED, version).value == 0, "b has returned since"
    assert meta.do(partition_commands.ELECT_RETURNED, meta.table.version).value == 2
    assert [(row.leader, row.reset_epoch) for row in meta.table.partitions] == [("a", 3), ("b", 3)]


def test_the_leader_of_the_meta_group_ends_the_wait_after_30_s() -> None:
    elections = ReturnedElections(AutopilotParameters())
    elections.start()
    meta = all_failed()
    meta.restart("a", (1, 9), state=UNSYNCED)
    assert elections.due_commands(meta.table, 0.0) == []
    meta.restart("b", (1, 7), state=UNSYNCED)
    version = meta.table.version
    assert elections.due_commands(meta.table, 100.0) == []
    assert elections.due_commands(meta.table, 129.9) == []
    assert elections.due_commands(meta.table, 130.0) == [(partition_commands.ELECT_RETURNED, version)]
    assert elections.due_commands(meta.table, 130.1) == [], "it is proposed once"
    meta.do(partition_commands.ELECT_RETURNED, version)
    assert meta.row(0).leader == "a"
    assert elections.due_commands(meta.table, 999.0) == []


def test_the_wait_begins_again_if_a_node_fails() -> None:
    elections = ReturnedElections(AutopilotParameters())
    meta = all_failed()
    for name in "ab":
        meta.restart(name, (1, 9), state=UNSYNCED)
    assert elections.due_commands(meta.table, 100.0) == []
    meta.fence("b")
    assert elections.due_commands(meta.table, 120.0) == []
    meta.unfence("b")
    assert elections.due_commands(meta.table, 140.0) == []
    assert elections.due_commands(meta.table, 170.0)


@pytest.mark.parametrize("names", ["a", "abc"])
def test_damaged_replicas_wait_for_an_operator(names: str) -> None:
    meta = all_failed(names, (names,))
    for number, name in enumerate(names):
        meta.restart(name, (1, 9 - number), state=DAMAGED)
    assert meta.do(partition_commands.ELECT_RETURNED, meta.table.version).value == 0
    assert (meta.row(0).leader, meta.row(0).is_lost) == (None, False)
    assert meta.do(partition_commands.RECOVER, meta.table.version, ((0, ("a",)),)).value == 1
    assert (meta.row(0).leader, meta.row(0).survivor) == ("a", "a")


def test_recover_continues_with_one_replica_of_several() -> None:
    meta = all_failed()
    version = meta.table.version
    meta.restart("a", (1, 9))
    assert meta.do(partition_commands.RECOVER, version, ((0, ("a",)),)).value == 0, "a has returned since"
    assert meta.do(partition_commands.RECOVER, meta.table.version, ((0, ("a",)),)).value == 1
    assert (meta.row(0).leader, meta.row(0).reset_epoch) == ("a", 3)


def test_a_partition_is_lost_when_no_replica_was_restored() -> None:
    meta = all_failed()
    meta.restart("a", (1, 9))
    meta.register("b", process=2)
    meta.register("c", process=2)
    assert (meta.row(0).is_lost, meta.shown(0)) == (False, "a/3 isr a elr -")
    meta.fence("a")
    meta.register("a", process=9)
    assert meta.row(0).is_lost


# -- registration


def test_a_process_that_has_restored_the_replicas_of_a_live_node_is_refused() -> None:
    meta = Meta()
    refused = meta.restart("a", (1, 9))
    assert refused.outcome == Outcome.REFUSED
    assert "the earlier process of 'a' at a:7701 is not fenced yet, which takes some seconds" in refused.text


# -- the table on the wire


def test_returned_replicas_are_part_of_the_table() -> None:
    meta = all_failed()
    before = meta.table
    meta.restart("a", (1, 9), state=UNSYNCED)
    assert Table.from_wire(meta.table.to_wire()) == meta.table
    assert before.updated(meta.table.to_wire(before.version)) == meta.table


def test_rows_of_earlier_versions_have_no_returned_replicas() -> None:
    tree = list(Meta().table.to_wire())
    tree[5] = tuple(row[:-1] for row in tree[5])
    assert Table.from_wire(tuple(tree)) == Meta().table


@pytest.mark.parametrize("returned", [5, (5,), (("a", 1, 0, 1),), ((7, 1, 0, 1, 1),), (("a", 1, 0, 1, -1),)])
def test_malformed_returned_replicas_are_refused(returned: Any) -> None:
    tree = list(Meta().table.to_wire())
    tree[5] = tuple((*row[:-1], returned) for row in tree[5])
    with pytest.raises(RemoteProtocolError):
        Table.from_wire(tuple(tree))
