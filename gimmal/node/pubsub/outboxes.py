"""The publications that wait for each connection of a subscriber, and the flow control for them. No I/O.

Each `Link` has an outbox, so that none waits behind another one. The outboxes share their messages, which count in the
`Backlog`. Only a *window* of each is with libzmq, where the node can neither share nor drop them. The sender reports
what it has passed to libzmq (`Link.in_flight_bytes`), and what that has written to the connection (`on_taken`).

A full backlog makes publishers wait, but only for the links that are awaited (`gimmal.timing.patience`). The others
lose their oldest messages then, and their clients detect that by the numbers. So links that stop together are found out
together, while the backlog fills, and a link that only pauses loses nothing.
"""

import heapq
import math
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple, Protocol

from gimmal.node.pubsub.backlog import Backlog
from gimmal.timing.patience import Patience, Reader
from gimmal.wire.messages import Message, Publication

SENDS_PER_TURN: Final = 2_048
_SENDS_PER_ENCODING: Final = 10  # to encode a message takes about as long as to send it so often

_WINDOWS_BYTES: Final = 8 * 1024 * 1024
"""The windows of all links that have messages in flight share this, within the next two limits."""
WINDOW_BYTES_MIN: Final = 128 * 1024
WINDOW_BYTES_MAX: Final = 1024 * 1024

_WORK_BYTES_MAX: Final = 256 * 1024 * 1024
"""What may wait for all links that keep up, counted for each of them: about a second of work."""
_WORK_PER_SEND_BYTES: Final = 4_096
_KEEPS_UP_S: Final = 0.1

_PAYLOAD_BYTES: Final = 48  # the memory of each of these objects, besides the bytes that it has
_REFERENCE_BYTES: Final = 8
_PUBLICATION_BYTES: Final = 512
_PLACE_BYTES: Final = 64  # of a batch in one outbox; more than it takes, to bound the time for dropping them
_STUCK_BYTES_MIN: Final = 4 * WINDOW_BYTES_MAX
_TRIMS_TO_PERCENT: Final = 95
_STEP_S_MAX: Final = 0.25


class Permissions(Protocol):
    """What the routes need to know of a client with a key: a `gimmal.security.access.Principal`."""

    @property
    def may_subscribe_to_all(self) -> bool: ...

    def may_subscribe_to(self, topic: bytes, /) -> bool: ...

    def explain(self, permissions: list[str], /) -> str: ...


class _Payloads:
    """The payloads of one channel in one turn. The batches of the channel and of all its patterns share them."""

    def __init__(self, channel: bytes) -> None:
        self.channel = channel
        self.size_bytes = 0
        self.batch_count = 0


class _Batch:
    """Consecutive messages of one topic. `link_count` outboxes have it, and `order` rises with its time."""

    def __init__(self, topic: bytes, messages: list[Message], order: int, link_count: int) -> None:
        self.topic = topic
        self.messages = messages
        self.order = order
        self.link_count = link_count
        self.payloads: list[_Payloads] = []
        self.own_bytes = _PUBLICATION_BYTES * len(messages)
        self.work_bytes = _WORK_PER_SEND_BYTES * len(messages)


class Link:
    """The connection of one subscriber.

    A *direct* link is a connection to the pub/sub address, and its `name` is the topic that it subscribes to.
    A *relayed* link is a connection to the client address, and its `name` is the identity that the socket has given it.
    """

    def __init__(self, name: bytes, descriptor: int, reader: Reader, *, is_relayed: bool) -> None:
        self.name = name
        self.descriptor = descriptor
        self.reader = reader
        self.is_relayed = is_relayed
        self.receivers: dict[bytes, None] = {}
        self.key = ""  # the public key of `client`
        self.client: Permissions | None = None  # permits all `receivers`; None if the link may have any
        self.is_open = True
        self.outbox: deque[_Batch] = deque()
        self.sent_count = 0  # of the messages of the first batch
        self.work_bytes = 0  # of all batches
        self.in_flight_bytes = 0
        self.unmarked_bytes = 0  # the end of `in_flight_bytes`, whose release the sender would not notice yet
        self.is_losing = False  # it has lost messages, and not caught up since
        self.may_drop = False  # its queue in libzmq may be full, although a send succeeds


class Delivery(NamedTuple):
    """A message to send to some links."""

    topic: bytes
    message: Message
    links: list[Link]


class Outboxes:
    """The outboxes of one node. Each link with a batch is either ready, or blocked because its window is full.

    `slow_count` counts how often a link has begun to lose messages.
    """

    def __init__(self, backlog: Backlog) -> None:
        self.backlog = backlog
        self.slow_count = 0
        self.now_s = 0.0  # does not run while the node itself hangs, which is no silence of its subscribers
        self._checked_at_s = 0.0
        self._patience = Patience()
        self._ready: deque[Link] = deque()  # may also have links that were closed or emptied
        self._is_ready: set[Link] = set()  # the same links
        self._blocked: dict[Link, None] = {}
        self._window_bytes = WINDOW_BYTES_MAX
        self._stuck_bytes = 0  # in flight to links that have stopped; counted in the backlog
        self._order = 0

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    @property
    def has_blocked(self) -> bool:
        return bool(self._blocked)

    @property
    def expects_progress(self) -> bool:
        """Whether a blocked link has not stopped, so that `check` is needed soon."""
        return any(not link.reader.has_stopped(self.now_s) for link in self._blocked)

    def links_with_messages(self) -> list[Link]:
        return [link for link in (*self._ready, *self._blocked) if link.outbox]

    def has_stopped(self, link: Link) -> bool:
        """Return whether a link takes nothing any more."""
        return link.in_flight_bytes >= WINDOW_BYTES_MIN and link.reader.has_stopped(self.now_s)

    # -- links ----------------------------------------------------------------------------------------------------

    def new_link(self, name: bytes, descriptor: int, *, is_relayed: bool) -> Link:
        return Link(name, descriptor, self._patience.new_reader(self.now_s), is_relayed=is_relayed)

    def close(self, link: Link) -> None:
        """Drop the messages of a link that has closed."""
        link.is_open = False
        if link in self._blocked:
            del self._blocked[link]
            link.reader.on_left_behind(self.now_s)
        while link.outbox:
            self._remove_first(link)

    # -- adding ---------------------------------------------------------------------------------------------------

    def add(self, runs: list[tuple[bytes, list[Message], list[Link]]]) -> None:
        """Queue the messages of one turn, as (topic, messages, links)."""
        shared: dict[bytes, _Payloads] = {}
        for topic, messages, links in runs:
            sizes = _sizes_by_channel(messages)
            if not sizes and self.backlog.has_no_reserve:  # nothing slows announcements, but they are repeated
                links = [link for link in links if link not in self._blocked]  # noqa: PLW2901
            if not links:
                continue
            self._order += 1
            batch = _Batch(topic, messages, self._order, len(links))
            for channel, (size_bytes, count) in sizes.items():
                if channel not in shared:
                    shared[channel] = _Payloads(channel)
                self._share(batch, shared[channel], size_bytes + _PAYLOAD_BYTES * count)
                batch.own_bytes += _REFERENCE_BYTES * count
                batch.work_bytes += size_bytes
            self.backlog.size_bytes += batch.own_bytes + _PLACE_BYTES * len(links)
            for link in links:
                link.outbox.append(batch)
                link.work_bytes += batch.work_bytes
                if link not in self._blocked:
                    self._make_ready(link)

    def _share(self, batch: _Batch, payloads: _Payloads, size_bytes: int) -> None:
        batch.payloads.append(payloads)
        payloads.batch_count += 1
        if size_bytes > payloads.size_bytes:
            self.backlog.add(payloads.channel, size_bytes - payloads.size_bytes)
            payloads.size_bytes = size_bytes

    def _make_ready(self, link: Link) -> None:
        if link not in self._is_ready:
            self._is_ready.add(link)
            self._ready.append(link)

    # -- sending --------------------------------------------------------------------------------------------------

    def take(self, room: int) -> Iterator[Delivery]:
        """Yield about `room` sends, to the ready links in turn. The caller sends each before it asks for the next."""
        while self._ready and room > 0:
            delivery = self._take_equal(room)
            if delivery is not None:
                room -= _SENDS_PER_ENCODING + len(delivery.links)
                yield delivery

    def _take_equal(self, count_max: int) -> Delivery | None:
        """Take the next message of the first ready link, and of those behind it that have the same one."""
        ready, links = self._ready, list[Link]()
        topic = b""
        message: Message | None = None
        for _ in range(min(len(ready), count_max)):
            link = ready[0]
            if not link.outbox or link.in_flight_bytes >= self._window_bytes or self.has_stopped(link):
                self._is_ready.remove(ready.popleft())
                if link.outbox:
                    self._blocked[link] = None
                continue
            batch = link.outbox[0]
            if message is not None and (batch.messages[link.sent_count] is not message or batch.topic != topic):
                break
            topic, message = batch.topic, batch.messages[link.sent_count]
            links.append(link)
            if link.in_flight_bytes == link.unmarked_bytes:  # it has taken all that the sender can observe
                link.reader.progress_at_s = self.now_s
            link.sent_count += 1
            if link.sent_count == len(batch.messages):
                self._remove_first(link)
            if link.outbox:
                ready.rotate(-1)
            else:
                link.is_losing = False
                self._is_ready.remove(ready.popleft())
        return None if message is None else Delivery(topic, message, links)

    def _remove_first(self, link: Link) -> None:
        batch, backlog = link.outbox.popleft(), self.backlog
        link.sent_count = 0
        link.work_bytes -= batch.work_bytes
        backlog.size_bytes -= _PLACE_BYTES
        batch.link_count -= 1
        if not batch.link_count:
            backlog.size_bytes -= batch.own_bytes
            for payloads in batch.payloads:
                payloads.batch_count -= 1
                if not payloads.batch_count:
                    backlog.add(payloads.channel, -payloads.size_bytes)

    # -- flow control ---------------------------------------------------------------------------------------------

    def set_time(self, now_s: float) -> None:
        """Advance the time. While a link is blocked, the caller does so more often than every `_STEP_S_MAX`."""
        step_s, self._checked_at_s = now_s - self._checked_at_s, now_s
        self.now_s += min(step_s, _STEP_S_MAX) if self._blocked else step_s

    def on_taken(self, link: Link, size_bytes: int) -> None:
        """Process that libzmq has written so much to the connection of a link."""
        link.in_flight_bytes -= size_bytes
        link.reader.on_taken(size_bytes, self.now_s)

    def check(self, in_flight: list[Link]) -> list[Link]:
        """Adapt the windows, and make room in a full backlog. Return the links to disconnect.

        `in_flight` has the links for which `on_taken` is to come.
        """
        backlog, now_s = self.backlog, self.now_s
        stopped = [link for link in in_flight if link.reader.has_stopped(now_s)]
        share_bytes = _WINDOWS_BYTES // max(1, len(in_flight) - len(stopped))
        self._window_bytes = max(WINDOW_BYTES_MIN, min(WINDOW_BYTES_MAX, share_bytes))
        for link in [link for link in self._blocked if link.in_flight_bytes < self._window_bytes]:
            if not self.has_stopped(link):
                del self._blocked[link]
                self._make_ready(link)
        ended = self._count_stuck(stopped)
        if backlog.is_full:
            self._drop_oldest()
        work_bytes = 0
        for link in (*self._ready, *self._blocked):
            if now_s < link.reader.progress_at_s + _KEEPS_UP_S and not link.reader.is_on_probation:
                work_bytes += link.work_bytes
        backlog.is_far_behind = work_bytes > _WORK_BYTES_MAX
        return ended

    def _count_stuck(self, stopped: list[Link]) -> list[Link]:
        """Count the windows of stopped links. Return those to disconnect, because nothing else frees that memory."""
        stuck_bytes, ended = sum([link.in_flight_bytes for link in stopped]), list[Link]()
        stuck_bytes_max = max(_STUCK_BYTES_MIN, self.backlog.limit_bytes // 2)
        if stuck_bytes > stuck_bytes_max:
            for link in sorted(stopped, key=lambda one: one.reader.progress_at_s):
                if stuck_bytes > stuck_bytes_max:
                    stuck_bytes -= link.in_flight_bytes
                    link.reader.on_passed_over(self.now_s)
                    self.close(link)
                    ended.append(link)
        counted_bytes = min(stuck_bytes, self.backlog.limit_bytes // 2)
        self.backlog.size_bytes += counted_bytes - self._stuck_bytes
        self._stuck_bytes = counted_bytes
        return ended

    def _drop_oldest(self) -> None:
        """Drop the oldest batches of the links that are not awaited, until the backlog has some room."""
        links, awaited_from = list[Link](), math.inf
        for link in (*self._ready, *self._blocked):
            if link.outbox and link.reader.is_awaited(self.now_s):
                awaited_from = min(awaited_from, float(link.outbox[0].order))
            elif link in self._blocked:
                links.append(link)
        heap = [(link.outbox[0].order, index) for index, link in enumerate(links)]
        heapq.heapify(heap)
        while heap and 100 * self.backlog.size_bytes > _TRIMS_TO_PERCENT * self.backlog.limit_bytes:
            order, index = heapq.heappop(heap)
            link = links[index]
            if order >= awaited_from and not link.reader.has_stopped(self.now_s):
                continue  # it is on probation, but an awaited link is further behind
            link.reader.on_passed_over(self.now_s)
            self.slow_count += not link.is_losing
            link.is_losing = True
            self._remove_first(link)
            if link.outbox:
                heapq.heappush(heap, (link.outbox[0].order, index))
            else:
                del self._blocked[link]


def _sizes_by_channel(messages: list[Message]) -> dict[bytes, tuple[int, int]]:
    """Return the bytes and the number of the payloads of each channel."""
    sizes: dict[bytes, tuple[int, int]] = {}
    for message in messages:
        if isinstance(message, Publication):
            for _, _, channel, payloads in message.groups:
                if payloads:
                    size_bytes, count = sizes.get(channel, (0, 0))
                    sizes[channel] = size_bytes + sum(map(len, payloads)), count + len(payloads)
    return sizes
