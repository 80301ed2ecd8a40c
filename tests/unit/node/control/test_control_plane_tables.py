"""Nodes that a node needs: those from which it fetches newer tables, and the voters of its cluster."""

import pytest

from gimmal.cluster.meta import commands
from gimmal.cluster.meta.group import genesis
from gimmal.cluster.meta.state import REFUSE
from gimmal.cluster.raft import COMMAND, Configuration, Entry, Identity, Stored, rewritten
from gimmal.wire import peer_messages as messages, replication_messages
from gimmal.wire.component_messages import ConsumersLastSeen
from tests.harness.cluster.meta_states import Meta, registration
from tests.harness.cluster.single_node import OTHER_CLUSTER, Node, joined


def test_a_newer_table_is_fetched_from_the_present_address_of_its_sender() -> None:
    node = joined()
    node.sent.clear()
    for _ in range(4):
        beats = [message for _, message in node.sent if isinstance(message, messages.Heartbeat)]
        number = beats[-1].number if beats else 1
        node.take(messages.HeartbeatReply(*messages.BLANK, number, "new:7701", False), source=9, table_version=9)
        node.wait(0.5)
    addresses = [address for address, message in node.sent if isinstance(message, messages.FetchRows)]
    assert addresses[-1] == "new:7701"
    meta = Meta()
    meta.register("d")
    meta.fence("a")
    node.take(messages.Rows(*messages.BLANK, meta.table.to_wire()), source=9, table_version=9)
    assert node.status()["table_version"] == meta.table.version


@pytest.mark.parametrize(
    ("message", "is_urgent"),
    [
        (replication_messages.Append(*messages.BLANK, 1, (), ()), True),
        (ConsumersLastSeen(*messages.BLANK, 0, 1, ()), True),
        (messages.HeartbeatReply(*messages.BLANK, 1, "", False), False),
    ],
)
def test_a_newer_table_of_the_meta_leader_is_fetched_at_once(message: messages.PeerMessage, *, is_urgent: bool) -> None:
    node = joined()
    sent = node.take(message, table_version=node.status()["table_version"] + 1)
    assert any(isinstance(message, messages.FetchRows) for _, message in sent) is is_urgent


def test_a_restarted_voter_of_an_old_cluster_names_the_voters_that_it_waits_for() -> None:
    founders = [registration(name) for name in "abc"]
    voters = tuple(node.voter for node in founders)
    founding = (commands.BOOTSTRAP, OTHER_CLUSTER, 3, REFUSE, tuple(map(tuple, founders)), ((0, 1, 2),) * 8)
    origin = genesis(Configuration(voters, ()), founding)
    reasons = []
    for entries in ((), (Entry(2, COMMAND, (commands.REGISTER, tuple(founders[0]))),)):
        journal = rewritten(Identity(OTHER_CLUSTER, voters[0]), Stored(2, None, origin, entries)).data
        node = Node("a", process=2, journal=journal, is_durable=True)
        reasons.append(node.core.control.status_reason())
    node.take(messages.Genesis(*messages.BLANK, OTHER_CLUSTER, (voters, ()), origin.state))
    assert not any("one of the first members" in line for line in node.log), "its journal has a later state"
    assert "restart this node, with an empty data directory" in reasons[0], "no leader was ever elected"
    assert reasons[1] == (
        "a is not registered in its cluster: no reply from the leader of the meta group yet; an election needs a "
        "majority of a, b, c"
    )
