"""Sends the messages of `gimmal.node.pubsub.routes` to subscribers, and measures how fast each takes them.

libzmq does not report the length of a queue. But it reports when it has released a frame, which it does after it has
encrypted the frame or written it to the connection. So after each `_MARK_BYTES` for a link, one frame is a *mark* whose
release is tracked. This needs nothing of the operating system.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import zmq

from gimmal.node.net.accepted import traffic_of
from gimmal.node.net.sockets import ClientSocket, SubscriberSocket
from gimmal.node.pubsub.outboxes import WINDOW_BYTES_MAX, WINDOW_BYTES_MIN, Delivery, Link
from gimmal.node.pubsub.routes import Routes
from gimmal.wire.codec import encode
from gimmal.wire.messages import Message, Relayed

_COPIED_BYTES_MAX: Final = 1_024
"""A frame up to this size is copied for each link, which is faster than to share its buffer."""

_MARK_BYTES: Final = WINDOW_BYTES_MIN // 2  # so a full window has a mark

_ENTRY_BYTES: Final = 256
"""About the memory of a message in one queue of libzmq, without its topic and its frame."""

_RELAYED_BYTES_MIN: Final = WINDOW_BYTES_MAX // 400
"""What a relayed frame counts at least. Its queue takes 1,000 frames, and libzmq may count 500 that have left."""

_CHECK_EVERY_S: Final = 0.002
_STOPPED_CHECK_EVERY_S: Final = 0.05


class _Frame:
    """An encoded message, and what is sent for it to a link that needs no mark."""

    def __init__(self, message: Message, data: bytes) -> None:
        self.message = message  # keeps its id in use
        self.data = data
        self.shared: bytes | zmq.Frame = data


def _delivered_to(link: Link) -> int:
    traffic = traffic_of(link.descriptor)
    return 0 if traffic is None else traffic.sent_bytes


class FanOut:
    """The sockets for direct and for relayed links. `on_slow` is called when a link begins to miss messages."""

    def __init__(
        self, routes: Routes, subscribers: SubscriberSocket, clients: ClientSocket, on_slow: Callable[[], None]
    ) -> None:
        self._routes = routes
        self._outboxes = routes.outboxes
        self._subscribers = subscribers
        self._clients = clients
        self._on_slow = on_slow
        self._marks: dict[Link, deque[tuple[zmq.MessageTracker, int]]] = {}  # each with the bytes that it stands for
        self._frames: dict[tuple[int, bool], _Frame] = {}  # of this turn, by the id of the message and `is_relayed`
        self._check_at_s = 0.0
        self._delivered_bytes: dict[Link, int] = {}  # to each link of `sends_on`, at its last progress

    def pause_s(self) -> float | None:
        """Return how soon `run` is needed if no message is ready; None if it is not."""
        if self._outboxes.has_blocked:
            return _CHECK_EVERY_S if self._outboxes.expects_progress else _STOPPED_CHECK_EVERY_S
        backlog = self._outboxes.backlog
        return _CHECK_EVERY_S if backlog.is_far_behind else _STOPPED_CHECK_EVERY_S if self._marks else None

    def run(self, now_s: float) -> list[Link]:
        """Do one turn's share of the sending. Return the links to disconnect."""
        outboxes = self._outboxes
        outboxes.set_time(now_s)
        ended: list[Link] = []
        if now_s >= self._check_at_s:
            self._check_at_s = now_s + _CHECK_EVERY_S / 2
            ended = self._check()
        for reply in self._routes.take_replies():
            ended += self.send(reply)
        for delivery in self._routes.take_deliveries():
            self.send(delivery)
        self._frames.clear()
        return list(dict.fromkeys(ended)) if ended else ended

    def begin_last_sends(self) -> bool:
        """Return whether messages wait for links that have not stopped. `sends_on` then waits for these."""
        for link in (*self._marks, *self._outboxes.links_with_messages()):
            if link.is_open and not self._outboxes.has_stopped(link):
                self._delivered_bytes[link] = _delivered_to(link)
        return bool(self._delivered_bytes)

    def sends_on(self, now_s: float) -> bool:
        """Do as `run`, and return whether one of those links still makes progress.

        A closed connection loses what the kernel has not delivered yet, so its deliveries count as progress too.
        """
        self.run(now_s)
        time_s = self._outboxes.now_s
        for link, before_bytes in self._delivered_bytes.items():
            if (delivered_bytes := _delivered_to(link)) > before_bytes + _MARK_BYTES:
                self._delivered_bytes[link], link.reader.progress_at_s = delivered_bytes, time_s
        return any(not link.reader.has_stopped(time_s) for link in self._delivered_bytes)

    def _check(self) -> list[Link]:
        outboxes = self._outboxes
        for link, marks in list(self._marks.items()):
            while marks and marks[0][0].done:
                _, size_bytes = marks.popleft()
                outboxes.on_taken(link, size_bytes)
            if not (marks and link.is_open):
                del self._marks[link]
        slow_count = outboxes.slow_count
        ended = outboxes.check(list(self._marks))
        for _ in range(outboxes.slow_count - slow_count):
            self._on_slow()
        return ended

    def send(self, delivery: Delivery) -> list[Link]:
        """Send a message. Return the links that may miss it, because replies beyond the window have filled a queue."""
        topic, message, links = delivery
        direct: _Frame | None = None
        relayed: _Frame | None = None
        full: list[Link] = []
        for link in links:
            if link.is_relayed:
                if relayed is None:
                    relayed = self._frame_of(topic, message, len(links), is_relayed=True)
                frame = self._counted(link, relayed, max(_RELAYED_BYTES_MIN, _ENTRY_BYTES + len(relayed.data)))
                is_sent = self._clients.send(link.name, frame) or not self._clients.connections.is_open(link.name)
            else:
                if direct is None:
                    direct = self._frame_of(topic, message, len(links), is_relayed=False)
                frame = self._counted(link, direct, _ENTRY_BYTES + len(topic) + len(direct.data))
                is_sent = self._subscribers.send(link.name + topic, frame)
                if not is_sent:
                    link.may_drop = True  # an XPUB reports only the first drop, and not when the queue has room again
            if not is_sent or link.may_drop:
                full.append(link)
        return full

    def _frame_of(self, topic: bytes, message: Message, link_count: int, *, is_relayed: bool) -> _Frame:
        frame = self._frames.get((id(message), is_relayed))
        is_shared = frame is not None or link_count > 1
        if frame is None:
            data = encode(message)
            if is_relayed and topic:
                data = encode(Relayed(b"", 0, 0, 0, topic, data))
            frame = self._frames[id(message), is_relayed] = _Frame(message, data)
        if is_shared and frame.shared is frame.data and len(frame.data) > _COPIED_BYTES_MAX:
            frame.shared = zmq.Frame(frame.data, copy=True)
        return frame

    def _counted(self, link: Link, frame: _Frame, size_bytes: int) -> bytes | zmq.Frame:
        """Count a frame as in flight to a link, and return what to send."""
        link.in_flight_bytes += size_bytes
        link.unmarked_bytes += size_bytes
        if link.unmarked_bytes < _MARK_BYTES:
            return frame.shared
        mark = zmq.Frame(frame.data, copy=False, track=True)
        assert mark.tracker is not None, "the frame is tracked"
        if link not in self._marks:
            self._marks[link] = deque()
        self._marks[link].append((mark.tracker, link.unmarked_bytes))
        link.unmarked_bytes = 0
        return mark
