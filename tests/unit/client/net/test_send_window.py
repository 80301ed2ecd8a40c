"""A client never sends so much that a node ends its connection, and continues when frames or marks are lost."""

from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from gimmal.client.core.calls import Call
from gimmal.client.net.transport import Transport
from gimmal.store import keys as kv
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Inquiry, Mark, Reply, Request, TableRows
from tests.harness.cluster.data_planes import CLUSTER, TABLE

NODE = "h:1"
KEYS = (b"k" * 1_000,) * 4_000


class Node:
    """The socket to a node that reads only when the test says so, and the clock of the client."""

    def __init__(self) -> None:
        self.now = 0.0
        self.is_connected = True
        self.unread: list[bytes] = []
        self.replies: list[bytes] = []
        self.numbers: list[int] = []
        self.transport = Transport([NODE], None)
        sockets: dict[str, Any] = {NODE: self}
        self.transport._socket_by_address, self.transport._received_frames_by_address = sockets, {NODE: deque()}

    def send(self, frame: bytes, flags: int) -> None:
        if not self.is_connected:
            raise zmq.Again
        self.unread.append(frame)
        assert sum(map(len, self.unread)) < limits.INPUT_BYTES_MAX // 2

    def recv(self, flags: int) -> bytes:
        if not self.replies:
            raise zmq.Again
        return self.replies.pop(0)

    def getsockopt(self, option: int) -> int:
        return (int(zmq.POLLOUT) if self.is_connected else 0) | (int(zmq.POLLIN) if self.replies else 0)

    def start(self, count: int) -> None:
        """Start calls of 4 MB each."""
        for _ in range(count):
            self.transport.core.start(Call([(0, (kv.GET_MANY, KEYS))], list), 5.0, self.now)
            self.transport.flush()

    def read(self, rounds: int) -> None:
        for _ in range(rounds):
            self.transport.flush()
            unread, self.unread = self.unread, []
            for message in map(decode, unread):
                if isinstance(message, Mark):
                    self.replies.append(encode(message))
                elif isinstance(message, Request):
                    self.numbers += [number for number, *_ in message.operations]
            self.transport.receive(NODE)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    one = Node()
    monkeypatch.setattr("time.monotonic", lambda: one.now)
    one.transport.core.receive(NODE, TableRows(CLUSTER, 1, 0, 1, TABLE.to_wire()), one.now)
    one.transport.core.on_ready(NODE)
    yield one
    one.transport.close()


@pytest.mark.slow
def test_requests_wait_until_the_node_has_read_earlier_ones(node: Node) -> None:
    node.start(12)
    node.read(4)
    assert node.numbers == list(range(1, 13))
    assert node.transport.core.links[NODE].is_ready


@pytest.mark.slow
def test_the_refusals_of_a_full_window_do_not_end_the_connection(node: Node) -> None:
    count, refusal_bytes = 130_000, 128
    node.transport.core.start(Call([(0, (kv.GET, b"k"))] * count, list), 5.0, node.now)
    node.read(1)
    assert len(node.numbers) * refusal_bytes + limits.UNREAD_SHARE_BYTES < limits.UNREAD_REFUSAL_BYTES_MAX
    node.read(2)
    assert node.numbers == list(range(1, count + 1))


def test_frames_and_marks_that_were_lost_do_not_block_the_window(node: Node) -> None:
    node.start(7)
    node.unread.clear()
    node.read(2)
    assert not node.numbers
    node.now += 1.0
    node.read(2)
    assert node.numbers == [6, 7]


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["timeout", "no connection"])
def test_a_waiting_frame_is_not_sent_much_later(node: Node, reason: str) -> None:
    node.start(6)
    node.now += 6.0 if reason == "timeout" else 1.0
    node.is_connected = reason == "timeout"
    node.transport.flush()
    node.is_connected = True
    node.read(3)
    assert node.numbers == [1, 2, 3, 4, 5]


def test_an_inquiry_does_not_overtake_a_waiting_frame(node: Node) -> None:
    node.start(6)
    for node.now in (0.5, 1.5):
        node.transport.core.tick(node.now)
    node.transport.flush()
    assert not any(type(decode(frame)) is Inquiry for frame in node.unread if len(frame) < 1_000)
    node.read(1)
    node.transport.flush()
    kinds = [type(decode(frame)) for frame in node.unread]
    assert [kind for kind in kinds if kind in (Request, Inquiry)] == [Request, Inquiry]


def test_a_mark_that_was_not_sent_opens_no_window(node: Node) -> None:
    node.start(6)
    node.replies.append(encode(Mark(b"", 0, 0, 0, 2**40)))
    node.transport.receive(NODE)
    sent = len(node.unread)
    node.transport.flush()
    assert len(node.unread) == sent


def test_large_replies_are_confirmed_without_a_further_call(node: Node) -> None:
    for flow_token in (5, 7):
        assert not node.unread
        node.replies.append(
            encode(Reply(CLUSTER, 1, 0, 1, flow_token, (9,), (bytes(limits.UNREAD_SHARE_BYTES // 2),), ()))
        )
        node.transport.receive(NODE)
    assert list(map(decode, node.unread)) == [Request(b"", 0, 0, 0, 7, 0, ())]
