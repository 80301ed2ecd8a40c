"""Admin requests to the meta group: any node forwards them, and each gets one reply or times out."""

import json
from typing import Any

import pytest

from gimmal.cli import main
from gimmal.cli.admin import meta_group, recover as command
from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.meta.command_table import Outcome
from gimmal.errors import NoRoute
from gimmal.wire import peer_messages as messages
from gimmal.wire.messages import AdminReply, AdminRequest
from tests.harness.cluster.meta_states import Meta
from tests.harness.cluster.single_node import Node, joined, lone

RECOVER = (partition_commands.RECOVER, 1, ())


def replies(node: Node) -> list[tuple[bytes, Outcome, int, str]]:
    found = []
    replies, node.to_clients = node.to_clients, []
    for peer, message in replies:
        assert isinstance(message, AdminReply)
        found.append((peer, Outcome(message.outcome), message.value, message.text))
    return found


def send(node: Node, what: tuple[Any, ...], peer: bytes = b"ops") -> list[tuple[bytes, Outcome, int, str]]:
    node.core.receive(peer, AdminRequest(b"", 0, 0, 0, what), node.instant)
    node.turn()
    return replies(node)


def requests(node: Node) -> list[messages.MetaRequest]:
    """Return the new requests of the node to the meta group, except registrations."""
    found = [message for _, message in node.sent if isinstance(message, messages.MetaRequest)]
    node.sent.clear()
    return [request for request in found if request.command[0] != commands.REGISTER]


def test_the_leader_applies_admin_requests_of_its_own_clients() -> None:
    node = lone()
    assert send(node, RECOVER) == []
    node.wait(0.1)
    assert replies(node) == [(b"ops", Outcome.DONE, 0, "")]


def test_a_follower_forwards_equal_admin_requests_once() -> None:
    node = joined()
    node.sent.clear()
    assert send(node, RECOVER, b"one") + send(node, RECOVER, b"two") == []
    (request,) = {request.number: request for request in requests(node)}.values()
    assert request.command == RECOVER
    node.take(messages.MetaReply(*messages.BLANK, request.number, int(Outcome.DONE), 3, "done", "b:7701"))
    assert replies(node) == [(b"one", Outcome.DONE, 3, "done"), (b"two", Outcome.DONE, 3, "done")]
    node.wait(1)
    assert requests(node) == []
    assert replies(node) == []


def test_a_refused_admin_request_gets_a_reply() -> None:
    node = joined()
    node.sent.clear()
    send(node, (partition_commands.UNSAFE_ELECT, 0, "z"))
    (request,) = requests(node)
    node.take(messages.MetaReply(*messages.BLANK, request.number, int(Outcome.REFUSED), 0, "no", "b:7701"))
    assert replies(node) == [(b"ops", Outcome.REFUSED, 0, "no")]


def test_an_admin_request_times_out_and_is_not_retried() -> None:
    node = joined()
    send(node, RECOVER)
    node.wait(3)
    assert replies(node) == []
    node.wait(2)
    ((peer, outcome, _, text),) = replies(node)
    assert (peer, outcome, "no reply" in text) == (b"ops", Outcome.UNDECIDED, True)
    node.sent.clear()
    node.wait(10)
    assert requests(node) == [], "requests that have timed out are not retried"


def test_a_node_without_a_cluster_refuses_admin_requests_with_a_reason() -> None:
    node = Node(bootstrap=True, expect=3)
    ((_, outcome, _, text),) = send(node, RECOVER)
    assert outcome == Outcome.NOT_LEADER
    assert "belongs to no cluster yet" in text


@pytest.mark.parametrize(
    "what", [(), (99,), (commands.FENCE, "a", 1), (partition_commands.RECOVER, "x"), (None,), ((),)]
)
def test_other_meta_commands_are_refused(what: tuple[Any, ...]) -> None:
    node = joined()
    assert [outcome for _, outcome, *_ in send(node, what)] == [Outcome.MALFORMED]


def test_the_number_of_pending_admin_requests_is_limited() -> None:
    node = joined()
    refused = [send(node, RECOVER, b"%d" % number) for number in range(70)]
    assert [bool(reply) for reply in refused] == [False] * 64 + [True] * 6


def test_accepting_a_loss_restarts_lost_partitions() -> None:
    meta = Meta("ab", ("ab",))
    for name in "ab":
        meta.fence(name)
    for name in "ab":
        meta.register(name, process=2)
    assert meta.recover().value == 1


# -- the commands -----------------------------------------------------------------------------


class Cluster:
    """The requests that the commands send, and their reply."""

    def __init__(self) -> None:
        self.requests: list[tuple[Any, ...]] = []
        self.reply = AdminReply(b"", 0, 0, 0, int(Outcome.DONE), 0, "done")

    def operate(self, seeds: str, what: tuple[Any, ...], timeout: float) -> AdminReply:
        self.requests.append(what)
        return self.reply


def test_a_command_skips_nodes_outside_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = {
        "a:1": AdminReply(b"", 0, 0, 0, int(Outcome.NOT_LEADER), 0, "it belongs to no cluster yet"),
        "b:1": AdminReply(b"", 0, 0, 0, int(Outcome.REFUSED), 0, "no"),
    }
    monkeypatch.setattr("gimmal.admin.requests.send_admin_command", lambda address, *_, **__: replies[address])
    monkeypatch.setattr("gimmal.admin.requests.ask_status", lambda *_: {})
    assert meta_group.send_command("a:1,b:1", RECOVER, 1.0).text == "no"
    with pytest.raises(NoRoute, match="a:1: it belongs to no cluster yet"):
        meta_group.send_command("a:1", RECOVER, 1.0)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster()
    monkeypatch.setattr(command, "send_command", cluster.operate)
    return cluster


@pytest.mark.slow
def test_unsafe_elect_takes_a_partition_and_a_node(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["unsafe-elect", "3", "n2"]) == 0
    assert capsys.readouterr().out == "done\n"
    cluster.reply.outcome = int(Outcome.REFUSED)
    assert main(["unsafe-elect", "3", "n2", "--json"]) == 1
    assert json.loads(capsys.readouterr().out) == {
        "partition": 3,
        "node": "n2",
        "elected": False,
        "message": "done",
    }
    assert cluster.requests == [(partition_commands.UNSAFE_ELECT, 3, "n2")] * 2
    assert main(["unsafe-elect", "-1", "n2"]) == 2
    assert main(["unsafe-elect", "3"]) == 2


def test_no_command_is_sent_to_seeds_of_two_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.admin.requests.ask_status", lambda address, _: {"cluster": address[0] * 32})
    monkeypatch.setattr("gimmal.admin.requests.send_admin_command", lambda *_, **__: pytest.fail("it was sent"))
    with pytest.raises(NoRoute, match=r"the seeds belong to different clusters: a:1 to a+, b:1 to b+"):
        meta_group.send_command("a:1,b:1", RECOVER, 1.0)
