"""A node's client of the meta group: how it finds the leader, repeats requests and sends heartbeats."""

import random

import pytest

from gimmal.cluster.lease import DRIFT_MAX, LEASE_S
from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.meta.client import HEARTBEAT_EVERY_S, MetaClient, RequestCompleted
from gimmal.cluster.meta.command_table import Outcome, Result
from gimmal.wire.peer_messages import BLANK, Heartbeat, HeartbeatReply, MetaReply, MetaRequest, PeerMessage
from tests.harness.cluster.meta_states import registration

REGISTER = (commands.REGISTER, tuple(registration("a")))
ADDRESSES = ("b:1", "c:1")


class Asking:
    """A `MetaClient` whose requests the test answers."""

    def __init__(self) -> None:
        self.now = 5.0
        self.meta_client = MetaClient(lambda: ADDRESSES, random.Random(7), self.now)
        self.answers: list[RequestCompleted] = []

    def wait(self, seconds: float) -> list[tuple[str, PeerMessage]]:
        sent = []
        end = self.now + seconds
        while self.meta_client.next_deadline() <= end:
            self.now = max(self.now, self.meta_client.next_deadline())
            self.meta_client.tick(self.now)
            sent += self.meta_client.drain()
        self.now = end
        return sent

    def reply(self, question: PeerMessage, source: str, outcome: Outcome, leader: str = "", value: int = 0) -> None:
        assert isinstance(question, MetaRequest)
        message = MetaReply(*BLANK, question.number, int(outcome), value, "because", leader)
        self.answers += self.meta_client.receive(message, source, self.now)

    def beat_reply(self, source: str, leader: str) -> None:
        self.meta_client.receive(HeartbeatReply(*BLANK, self.meta_client._next_number, leader, False), source, self.now)


@pytest.fixture
def asking() -> Asking:
    return Asking()


def test_a_client_without_requests_sends_nothing(asking: Asking) -> None:
    assert asking.wait(100) == []


def test_a_request_is_repeated_until_its_reply_arrives(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    sent = asking.wait(10)
    assert len(sent) > 20
    assert {address for address, _ in sent} == {*ADDRESSES}
    assert len({message.number for _, message in sent if isinstance(message, MetaRequest)}) == 1
    asking.reply(sent[-1][1], "b:1", Outcome.DONE, "b:1", value=9)
    assert asking.answers == [RequestCompleted(REGISTER, Result(Outcome.DONE, 9, "because"))]
    assert asking.wait(10) == []
    asking.reply(sent[-1][1], "b:1", Outcome.DONE, "b:1", value=9)
    assert len(asking.answers) == 1, "a reply counts once"


def test_equal_requests_are_sent_once(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    assert len(asking.wait(0.1)) == 1


def test_the_client_follows_a_redirect(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    ((_, question),) = asking.wait(0.01)
    asking.reply(question, "b:1", Outcome.NOT_LEADER, "z:1")
    sent = asking.wait(0.5)
    assert {address for address, _ in sent} == {"z:1"}


def test_pending_requests_are_sent_to_a_new_leader_at_once(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now)
    asking.wait(0.01)
    for leader in ("b:1", "c:1"):
        asking.meta_client.receive(HeartbeatReply(*BLANK, 0, leader, False), leader, asking.now)
        assert [address for address, message in asking.wait(0.03) if isinstance(message, MetaRequest)] == [leader]


def test_nodes_that_redirect_to_each_other_cause_no_busy_loop(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    sent = asking.wait(0.01)
    end = asking.now + 10
    while asking.now < end and sent:
        address, question = sent[-1]
        asking.reply(question, address, Outcome.NOT_LEADER, "c:1" if address == "b:1" else "b:1")
        sent += asking.wait(0.05)
    assert len(sent) <= 10 / 0.02


def test_a_node_that_does_not_reply_is_replaced_by_another(asking: Asking) -> None:
    asking.meta_client.on_leader("z:1", asking.now)
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    sent = asking.wait(4)
    assert sent[0][0] == "z:1"
    assert {address for address, _ in sent[-5:]} <= {*ADDRESSES}


def test_a_refused_registration_is_repeated_more_slowly(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    ((_, question),) = asking.wait(0.01)
    asking.reply(question, "b:1", Outcome.REFUSED, "b:1")
    assert asking.answers[0].result.outcome == Outcome.REFUSED
    assert asking.wait(0.4) == []
    assert len(asking.wait(0.7)) >= 1


def test_a_request_without_retries_ends_with_its_refusal(asking: Asking) -> None:
    asking.meta_client.request((partition_commands.ALTER_ISR, "a", 1, 1, ()), asking.now)
    ((_, question),) = asking.wait(0.01)
    asking.reply(question, "b:1", Outcome.REFUSED, "b:1")
    assert len(asking.answers) == 1
    assert asking.wait(10) == []


@pytest.mark.parametrize("number", [3, 77])
def test_a_malformed_reply_is_no_success(asking: Asking, number: int) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    ((_, question),) = asking.wait(0.01)
    assert isinstance(question, MetaRequest)
    message = MetaReply(*BLANK, question.number, number, 0, "", "b:1")
    (answer,) = asking.meta_client.receive(message, "b:1", asking.now)
    assert answer.result.outcome == Outcome.MALFORMED
    assert len(asking.wait(2)) >= 1


def test_a_reply_to_another_incarnation_is_ignored(asking: Asking) -> None:
    asking.meta_client.request(REGISTER, asking.now, persists=True)
    ((_, question),) = asking.wait(0.01)
    assert isinstance(question, MetaRequest)
    other = MetaClient(lambda: ADDRESSES, random.Random(8), asking.now)
    other.request(REGISTER, asking.now, persists=True)
    message = MetaReply(*BLANK, question.number, 0, 1, "", "b:1")
    assert other.receive(message, "b:1", asking.now) == []


def test_heartbeats_are_sent_to_the_leader_at_their_interval(asking: Asking) -> None:
    asking.meta_client.on_leader("b:1", asking.now)
    asking.meta_client.start_heartbeats(asking.now)
    sent = []
    for _ in range(20):
        sent += asking.wait(HEARTBEAT_EVERY_S)
        asking.beat_reply("b:1", "b:1")
    assert {(address, type(message)) for address, message in sent} == {("b:1", Heartbeat)}
    assert 19 <= len(sent) <= 21
    asking.meta_client.stop_heartbeats()
    assert asking.wait(10) == []


def test_only_a_recent_announcement_of_the_leader_itself_is_passed_on(asking: Asking) -> None:
    assert asking.meta_client.leader(asking.now) == ""
    asking.beat_reply("b:1", "z:1")
    assert asking.meta_client.leader(asking.now) == "", "a hint is followed, not passed on"
    asking.beat_reply("z:1", "z:1")
    assert asking.meta_client.leader(asking.now) == "z:1"
    assert asking.meta_client.leader(asking.now + 5) == ""


def test_a_node_that_reports_that_it_does_not_lead_is_not_asked_again(asking: Asking) -> None:
    asking.meta_client.on_leader("b:1", asking.now)
    asking.meta_client.start_heartbeats(asking.now)
    assert [address for address, _ in asking.wait(0.1)] == ["b:1"]
    asking.beat_reply("b:1", "")
    assert {address for address, _ in asking.wait(20)} == {*ADDRESSES}


def test_late_messages_of_a_failed_leader_do_not_undo_the_announcement_of_the_next(asking: Asking) -> None:
    asking.meta_client.start_heartbeats(asking.now)
    asking.meta_client.on_leader("b:1", asking.now)
    [(_, last)] = asking.wait(0.1)
    asking.meta_client.receive(HeartbeatReply(*BLANK, 0, "c:1", False), "c:1", asking.now)
    grant(asking, last)
    assert asking.now < asking.meta_client.lease.valid_until(3), "the lease is kept"
    assert {address for address, _ in asking.wait(1.0)} == {"c:1"}


def grant(asking: Asking, question: PeerMessage, version: int = 3) -> None:
    assert isinstance(question, Heartbeat)
    reply = HeartbeatReply(*BLANK, question.number, "b:1", True)
    reply.table_version = version
    asking.meta_client.receive(reply, "b:1", asking.now)


def test_a_lease_begins_when_its_heartbeat_was_sent(asking: Asking) -> None:
    asking.meta_client.on_leader("b:1", asking.now)
    asking.meta_client.start_heartbeats(asking.now)
    sent_at = asking.now
    ((_, beat),) = asking.wait(0.2)
    grant(asking, beat, version=3)
    assert asking.meta_client.lease.valid_until(3) == pytest.approx(sent_at + LEASE_S * (1 - DRIFT_MAX))
    assert asking.now >= asking.meta_client.lease.valid_until(2)


def test_a_newly_registered_node_has_no_lease(asking: Asking) -> None:
    asking.meta_client.on_leader("b:1", asking.now)
    asking.meta_client.start_heartbeats(asking.now)
    ((_, beat),) = asking.wait(0.01)
    grant(asking, beat)
    assert asking.now < asking.meta_client.lease.valid_until(3)
    asking.meta_client.start_heartbeats(asking.now)
    assert asking.now >= asking.meta_client.lease.valid_until(3)
    grant(asking, beat)
    assert asking.now >= asking.meta_client.lease.valid_until(3), "heartbeats of the earlier incarnation do not count"
