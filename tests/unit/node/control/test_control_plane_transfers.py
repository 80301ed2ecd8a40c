"""Leadership transfers: suggestions of the meta leader, and requests of partition leaders to the meta group."""

from typing import Any

import pytest

from gimmal.cluster.meta import partition_commands
from gimmal.cluster.meta.autopilot import AutopilotParameters
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.table import REBALANCE_NONE
from gimmal.replication.alter_partition import AlterPartitionRequest
from gimmal.wire import peer_messages as messages
from tests.harness.cluster.meta_states import Meta
from tests.harness.cluster.single_node import Node, joined
from tests.unit.cluster.meta.test_lease_grants import Leader


def requests(node: Node) -> list[messages.MetaRequest]:
    return [message for _, message in node.sent if isinstance(message, messages.MetaRequest)]


def leader_state() -> tuple[Node, Meta]:
    """Return node d, which leads partition 0 of two."""
    node = joined()
    meta = Meta("abc", ("abc", "bca"))
    meta.register("d")
    row = meta.row(0)
    meta.state.partitions[0] = row._replace(leader="d", version=row.version + 1, changed_at=3, epoch=2)
    meta.state.on_configuration(3, ("a/1",))
    node.learn(meta.table)
    node.sent.clear()
    return node, meta


def suggested_to(node: Node) -> list[Any]:
    """Record the transfers suggested to the data plane of a node, without executing them."""
    suggested: list[Any] = []
    node.core.data.transfer_leaderships = lambda transfers, now: suggested.extend(transfers)  # type: ignore[method-assign]
    return suggested


@pytest.mark.source_only
def test_valid_suggestions_are_passed_to_the_data_plane_once() -> None:
    node, meta = leader_state()
    row, suggested = meta.row(0), suggested_to(node)
    suggestion = (0, row.epoch, row.version, "b")
    changes = (suggestion, (0, row.epoch, row.version - 1, "b"), (1, 1, 1, "b"), (99, 1, 1, "b"))
    node.take(messages.SuggestTransfers(*messages.BLANK, changes))
    node.wait(1.0)
    assert suggested == [suggestion]


@pytest.mark.source_only
def test_suggestions_to_another_incarnation_are_ignored() -> None:
    node, meta = leader_state()
    row, suggested = meta.row(0), suggested_to(node)
    node.take(messages.SuggestTransfers(*messages.BLANK, ((0, row.epoch, row.version, "b"),)), destination=1)
    assert suggested == []
    node.take(messages.SuggestTransfers(*messages.BLANK, ((0, row.epoch, row.version, "b"),)), destination=2)
    assert len(suggested) == 1


@pytest.mark.source_only
def test_a_leader_requests_a_transfer_and_gets_the_result() -> None:
    node, _ = leader_state()
    control = node.core.control
    decided: list[tuple[int, int]] = []
    node.core.data.on_request_answered = (  # type: ignore[method-assign]
        lambda number, version, now: decided.append((number, version))
    )
    control.alter_partitions(AlterPartitionRequest(1, True, ((0, 2, 2, "b"),)), node.now)
    control.alter_partitions(AlterPartitionRequest(2, False, ((0, 2, 2, (("d", 2),)),)), node.now)
    node.wait(0.05)
    codes = {request.command[0]: request for request in requests(node)}
    assert set(codes) == {partition_commands.TRANSFER_LEADERSHIP, partition_commands.ALTER_ISR}
    assert codes[partition_commands.TRANSFER_LEADERSHIP].command == (
        partition_commands.TRANSFER_LEADERSHIP,
        "d",
        2,
        1,
        ((0, 2, 2, "b"),),
    )
    for number, request in enumerate(codes.values()):
        reply = messages.MetaReply(*messages.BLANK, request.number, int(Outcome.DONE), number, "", "b:7701")
        node.take(reply)
    assert sorted(decided) == [(1, 0), (2, 0)], "the number of the request, and the version of the table after it"


def test_the_meta_leader_suggests_transfers_to_nodes_with_too_many_leaderships() -> None:
    leader = Leader().settle()  # with one replica of each partition, no node could take over
    sent = leader.sent
    quiet_until = leader.now + 2 * AutopilotParameters().settles_after_s
    while leader.now < quiet_until:
        leader.next_round()
        leader.confirm()
    assert [message for _, message in sent if isinstance(message, messages.SuggestTransfers)] == []


def test_a_suggestion_has_the_current_version_of_the_row() -> None:
    leader = Leader().settle()
    meta = leader.meta
    rows = meta.group.state.partitions
    rows[1] = rows[1]._replace(in_sync=(*rows[1].in_sync, rows[0].in_sync[0]))
    for number in (0, 2, 4, 6):
        rows[number] = rows[number]._replace(leader="d", in_sync=(*rows[number].in_sync, rows[1].in_sync[0]))
    meta.group.state.rebalancing = REBALANCE_NONE  # only leaderships move
    meta.group.state._table = None
    leader.wait(0.1)
    sent: list[tuple[str, messages.SuggestTransfers]] = []
    quiet_until = leader.now + 2 * AutopilotParameters().settles_after_s
    while leader.now < quiet_until and not sent:
        leader.next_round()
        sent = [(to, message) for to, message in leader.sent if isinstance(message, messages.SuggestTransfers)]
        leader.confirm()
        leader.beat("d")
    ((address, message), *_) = sent
    assert (address, message.destination) == ("d:7701", 1)
    assert len(message.changes) == 4
    assert all(change[1:] == (1, 1, "a") for change in message.changes)
