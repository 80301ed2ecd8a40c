"""Numbers published messages and sends them to the subscribers of a node. No I/O.

A *receiver* is one subscription to a channel or pattern (`gimmal.wire.topics`). A new one gets a confirmation with the
number of the next message and the leader's epoch: for a channel from the leader, for a pattern from every node. A node
confirms only while it has a lease. A client without a confirmation subscribes again.

`gimmal.node.pubsub.routes` reports which receivers there are, and takes the messages to their connections. A topic
without receivers is dropped after 60 s, or at once if there are too many. Its numbering then restarts in a new
*series*, so a subscriber that returns later cannot count what it has missed, and reports a gap of unknown size.
"""

import heapq
import math
from collections.abc import Callable, Iterator
from itertools import count
from typing import Final

from gimmal.errors import TooLarge
from gimmal.hashing import SLOTS, key_slot
from gimmal.node.pubsub.backlog import QUIET_BYTES, Backlog
from gimmal.wire import limits, topics
from gimmal.wire.component_messages import ChannelsLastSent
from gimmal.wire.messages import ErrorCode, ErrorReply, Group, LastSent, Publication, ToClient
from gimmal.wire.patterns import Patterns
from gimmal.wire.peer_messages import BLANK

PAYLOAD_BYTES: Final = 5
"""Largest overhead of a payload in a publication."""


class Stream:
    """The messages that a node sends under one topic: of a channel, with its `slot`, or of a pattern (slot -1).

    `number` is that of the last message in this `series`. `receivers` are the tokens of the subscriptions. `last_sent`
    is the last message of the previous leader, if a leadership transfer has begun the series. `due_s` is the time of
    the stream's next timer.
    """

    __slots__ = (
        "due_s",
        "groups",
        "last_sent",
        "left_at_s",
        "name",
        "number",
        "published_at_s",
        "receivers",
        "series",
        "size_bytes",
        "slot",
        "topic",
    )

    def __init__(self, topic: bytes, name: bytes, slot: int, series: int) -> None:
        self.topic = topic
        self.name = name
        self.slot = slot
        self.series = series
        self.number = 0
        self.last_sent: tuple[LastSent, ...] = ()
        self.receivers: set[bytes] = set()
        self.groups: list[tuple[int, int, bytes, list[bytes]]] = []  # unsent: (partition, epoch, channel, payloads)
        self.size_bytes = 0  # of `groups`
        self.due_s = math.inf
        self.published_at_s = self.left_at_s = float("-inf")

    @property
    def last(self) -> int:
        """The number of the last message, including those that wait for the next `take`."""
        return self.number + sum(len(payloads) for *_, payloads in self.groups)

    def begin(self, series: int) -> None:
        """Start a new series, as after a change of leader."""
        self.series = series
        self.number = 0
        self.last_sent = ()

    def add(self, partition: int, epoch: int, channel: bytes, payloads: tuple[bytes, ...], size_bytes: int) -> None:
        """Add payloads, which have `size_bytes` together, for the next `take`."""
        self.size_bytes += size_bytes + PAYLOAD_BYTES * len(payloads)
        groups = self.groups
        if groups and groups[-1][2] == channel and groups[-1][1] == epoch:
            groups[-1][3].extend(payloads)
        else:
            groups.append((partition, epoch, channel, list(payloads)))
            self.size_bytes += len(channel)

    def take(
        self, parts_by_payload: dict[bytes, list[bytes]] | None = None
    ) -> "Iterator[tuple[int, int, int, tuple[Group, ...]]]":
        """Remove the payloads and yield them as publications: (first number, part, parts, groups).

        Streams with the same `parts_by_payload` share the parts of a long payload, instead of each making a copy.
        """
        groups, self.groups = self.groups, []
        size_bytes, self.size_bytes = self.size_bytes, 0
        whole = tuple([(partition, epoch, channel, tuple(payloads)) for partition, epoch, channel, payloads in groups])
        fits = size_bytes <= limits.PUBLICATION_BYTES_MAX
        for part, parts, some in ((0, 1, whole),) if fits else _cut(whole, parts_by_payload):
            yield self.number + 1, part, parts, some
            if part + 1 == parts:
                self.number += sum([len(payloads) for _, _, _, payloads in some])


def _parts_of(payload: bytes, parts_by_payload: dict[bytes, list[bytes]] | None) -> list[bytes]:
    parts = None if parts_by_payload is None else parts_by_payload.get(payload)
    if parts is None:
        max_bytes = limits.PUBLICATION_BYTES_MAX
        parts = [payload[begin : begin + max_bytes] for begin in range(0, len(payload), max_bytes)]
        if parts_by_payload is not None:
            parts_by_payload[payload] = parts
    return parts


def _cut(
    groups: tuple[Group, ...], parts_by_payload: dict[bytes, list[bytes]] | None
) -> "Iterator[tuple[int, int, tuple[Group, ...]]]":
    """Yield (part, parts, groups) of publications with at most `PUBLICATION_BYTES_MAX` each."""
    max_bytes = limits.PUBLICATION_BYTES_MAX
    batch: list[Group] = []
    room = max_bytes
    for partition, epoch, channel, payloads in groups:
        begin = 0
        room -= len(channel)
        for index, payload in enumerate(payloads):
            size_bytes = len(payload) + PAYLOAD_BYTES
            if size_bytes <= room:
                room -= size_bytes
                continue
            if begin < index:
                batch.append((partition, epoch, channel, payloads[begin:index]))
            if batch:
                yield 0, 1, tuple(batch)
            batch, begin, room = [], index, max_bytes - len(channel) - size_bytes
            if size_bytes > max_bytes:
                chunks = _parts_of(payload, parts_by_payload)
                for part, chunk in enumerate(chunks):
                    yield part, len(chunks), ((partition, epoch, channel, (chunk,)),)
                begin, room = index + 1, max_bytes - len(channel)
        if begin < len(payloads):
            batch.append((partition, epoch, channel, payloads[begin:]))
    if batch:
        yield 0, 1, tuple(batch)


REPEAT_S = 1.0
"""Time from a message to the first repetition of its number, and interval of the heartbeats to subscribers."""

REPEAT_MAX_S: Final = 10.0
"""Longest interval between repetitions of the last number. The interval doubles from `REPEAT_S`."""

REPEATS_PER_S = 2_500
"""With many receivers, that interval grows so that quiet channels cause no more repetitions than this: up to 40 s."""

DROP_AFTER_S: Final = 60.0

_LEASE_CHECK_INTERVAL_S: Final = 0.1
_GRAIN_S: Final = 0.1  # timers are rounded up to this, so that many streams share one wake-up
_KNOWN_CHANNELS_MAX: Final = 65_536
_LEADS_PER_MESSAGE: Final = 1_000
_FEW_STREAMS: Final = 8
_BYTES_PER_COST: Final = 16
_COST_PER_PAYLOAD: Final = 50
_SENT_BYTES_PER_COST: Final = 256
_TIMERS_PER_TURN: Final = 128


class Broadcaster:
    """All topics of one node. Times are `Instant.seconds`. Set `slots_per_partition` before the first `lead`."""

    def __init__(self, first_series: int = 1) -> None:
        self.now_s = 0.0
        self.slots_per_partition = SLOTS
        self.receivers = 0
        self.backlog = Backlog()  # the caller counts the drained messages in it, until they are sent
        self._undrained: dict[bytes, int] = {}  # what this class has counted there, by channel
        self._uncounted_bytes = 0  # published since then
        self._turn_cost = 0  # of matching and of fan-out in this turn, in the unit of `Patterns.cost_of`
        self._led: dict[int, int] = {}  # epochs by partition
        self._newly_led: dict[int, None] = {}
        self._last_led: dict[int, int] = {}  # the last epoch in which this node has led, by partition
        self._transfers: dict[int, ChannelsLastSent] = {}  # by partition: received, and not yet led
        self._last_sent: dict[int, dict[bytes, LastSent]] = {}  # of previous leaders: by partition, then by pattern
        self._channels: dict[int, dict[bytes, Stream]] = {}  # by slot, then by name
        self._patterns: Patterns[Stream] = Patterns()
        self._streams_by_channel: dict[bytes, tuple[Stream, ...]] = {}  # a cache of `_look_up`
        self._series = count(first_series).__next__
        self._unconfirmed: dict[bytes, Stream] = {}  # receivers without a confirmation
        self._refused: list[bytes] = []
        self._busy: list[Stream] = []  # exactly the streams with `groups`
        self._due: list[tuple[float, int, Stream]] = []  # a heap; an item is valid if its time is the stream's `due_s`
        self._order = count().__next__
        self._heartbeat_at_s = math.inf
        self._outbox: list[tuple[bytes, tuple[int, int, int, int, tuple[Group, ...], tuple[LastSent, ...]]]] = []

    # -- subscriptions --------------------------------------------------------------------------------------------

    def on_event(self, event: bytes) -> None:
        """Add or remove a receiver. One that is added again gets another confirmation."""
        receiver = event[1:]
        topic = topics.topic_received(receiver)
        name = topics.name_in(topic)
        assert name is not None, "the event was checked"
        if event[:1] == topics.SUBSCRIBED:
            self._on_receiver(receiver, topic, name)
        else:
            self._on_gone(receiver, topic, name)

    def _on_receiver(self, receiver: bytes, topic: bytes, name: bytes) -> None:
        stream = self._find(topic, name)
        if stream is None and topic[:1] == topics.PATTERN and len(self._patterns) >= limits.PATTERNS_MAX:
            self._refused.append(receiver)
            return
        if stream is None:
            stream = self._add(topic, name)
        if not self.receivers:
            self._heartbeat_at_s = self.now_s + REPEAT_S
        token = topics.token_of(receiver)
        self.receivers += token not in stream.receivers
        stream.receivers.add(token)
        self._unconfirmed[receiver] = stream

    def _on_gone(self, receiver: bytes, topic: bytes, name: bytes) -> None:
        stream = self._find(topic, name)
        token = topics.token_of(receiver)
        if stream is None or token not in stream.receivers:
            return  # the subscription was refused
        self._unconfirmed.pop(receiver, None)
        self.receivers -= 1
        stream.receivers.discard(token)
        if not stream.receivers:
            self._on_unused(stream)

    def _on_unused(self, stream: Stream) -> None:
        """Drop a stream without receivers after some time, or at once if there are too many."""
        stream.left_at_s = self.now_s
        if len(self._due) < limits.RECEIVERS_MAX and 2 * len(self._patterns) < limits.PATTERNS_MAX:
            self._schedule(stream, DROP_AFTER_S)
        else:
            self._drop(stream)

    def _find(self, topic: bytes, name: bytes) -> Stream | None:
        if topic[:1] == topics.CHANNEL:
            return self._channels.get(key_slot(name), {}).get(name)
        return self._patterns.get(name)

    def _add(self, topic: bytes, name: bytes) -> Stream:
        if topic[:1] == topics.CHANNEL:
            slot = key_slot(name)
            stream = self._channels.setdefault(slot, {})[name] = Stream(topic, name, slot, self._series())
            self._streams_by_channel.pop(name, None)
            return stream
        stream = Stream(topic, name, -1, self._series())
        self._patterns.add(name, stream)
        self._streams_by_channel = {}
        return stream

    def _drop(self, stream: Stream) -> None:
        stream.due_s = math.inf
        if stream.slot >= 0:
            channels = self._channels[stream.slot]
            del channels[stream.name]
            if not channels:
                del self._channels[stream.slot]
            self._streams_by_channel.pop(stream.name, None)
        else:
            self._patterns.remove(stream.name)
            self._streams_by_channel = {}

    # -- leadership -----------------------------------------------------------------------------------------------

    def lead(self, partition: int, epoch: int, version: int = 0) -> None:
        """Start to lead the channels of a partition under an epoch, which began with this version of the row.

        Its series continue if no other node has led since: the epoch is the same as before if a leadership transfer
        failed, and the next one if the partition's replicas have changed.
        """
        if self._led.get(partition) == epoch:
            return
        self._led[partition] = epoch
        self._newly_led[partition] = None
        transfer = self._transfers.pop(partition, None)
        last_led, self._last_led[partition] = self._last_led.get(partition), epoch
        if last_led is not None and epoch <= last_led + 1:
            self._send_busy()  # first: subscribers ignore messages of the old epoch after the announcement
            return
        for stream in self._streams_of(partition):
            stream.begin(self._series())
        if transfer is not None and (transfer.epoch + 1, transfer.version + 1) == (epoch, version):
            self._continue_from(transfer)

    def _continue_from(self, previous: ChannelsLastSent) -> None:
        """Store the last messages of the previous leader, for the announcements of this one.

        Clients may not have subscribed to a channel here yet. Its stream starts nevertheless, and counts the messages
        that they miss.
        """
        of_patterns = self._last_sent[previous.partition] = {}
        for topic, series, number in previous.streams:
            last_sent = previous.partition, previous.source, series, number
            name = topics.name_in(topic)
            if topic[:1] == topics.PATTERN:
                of_patterns[topic] = last_sent
            elif name is not None:
                stream = self._find(topic, name)
                if stream is None:
                    stream = self._add(topic, name)
                    self._on_unused(stream)
                stream.last_sent = (last_sent,)

    def stop_leading(self, partition: int) -> None:
        """Stop leading the channels of a partition."""
        self._led.pop(partition, None)
        self._newly_led.pop(partition, None)

    def has_receivers(self, partition: int) -> bool:
        """Return whether a client subscribes to a channel of a partition, or to a pattern, which may match one."""
        return any(stream.receivers for stream in (*self._patterns, *self._streams_of(partition)))

    def last_sent(self, partition: int, version: int) -> ChannelsLastSent:
        """Return for the next leader of a partition the last number of each channel and pattern.

        `version` is that of the partition's row. The caller publishes nothing more under this version.
        """
        streams = (*self._patterns, *self._streams_of(partition))
        last = tuple((stream.topic, stream.series, stream.last) for stream in streams[: limits.LAST_SENT_MAX])
        return ChannelsLastSent(*BLANK, partition, self._led[partition], version, last)

    def on_last_sent(self, message: ChannelsLastSent) -> None:
        """Store what the leader of a partition reports that transfers its leadership: this node may be the next."""
        self._transfers[message.partition] = message

    def _streams_of(self, partition: int) -> list[Stream]:
        """Return the streams of a partition's channels, including those without receivers that are not dropped yet."""
        width = self.slots_per_partition
        slots = range(partition * width, (partition + 1) * width)
        return [stream for slot in slots if slot in self._channels for stream in self._channels[slot].values()]

    # -- publishing -----------------------------------------------------------------------------------------------

    @property
    def may_publish(self) -> bool:
        """Whether this turn has time for another message.

        The first message on a channel is compared with all patterns, which takes up to 5 ms. Each matching pattern
        needs its own publication.
        """
        return self._turn_cost < limits.MATCHING_TURN_MAX

    def reset_turn_limits(self) -> None:
        self._turn_cost = 0

    def publish(self, partition: int, channel: bytes, payloads: tuple[bytes, ...]) -> int:
        """Queue payloads for the next `drain`. Return the number of receivers. The node must lead the partition.

        Raises:
            TooLarge: so many patterns match that their publications would stall the node. Nothing is published.
        """
        if partition in self._newly_led:  # subscribers need the announcement first
            del self._newly_led[partition]
            self._announce_leaderships({partition: None})
        streams = self._streams_by_channel.get(channel)
        if streams is None:
            streams = self._look_up(channel)
        if not payloads:
            self._turn_cost += len(streams)
            return sum([len(stream.receivers) for stream in streams])
        size_bytes = sum(map(len, payloads))
        if len(streams) > _FEW_STREAMS:
            self._charge_patterns(streams, len(payloads), size_bytes)
        receivers = 0
        for stream in streams:
            if stream.receivers:
                receivers += len(stream.receivers)
                if not stream.groups:
                    self._busy.append(stream)
                stream.add(partition, self._led[partition], channel, payloads, size_bytes)
            else:
                stream.number += len(payloads)  # a receiver that reconnects detects these as lost
        if receivers > _FEW_STREAMS:
            self._turn_cost += receivers * size_bytes // _SENT_BYTES_PER_COST
        if receivers:
            self._uncounted_bytes += size_bytes
            if self._uncounted_bytes > QUIET_BYTES:  # measured: counting each short message costs a tenth of its time
                self._count_undrained(channel)
        return receivers

    def _count_undrained(self, channel: bytes) -> None:
        """Count the latest payloads in the backlog. Until `drain`, those of other channels count for this one too."""
        self.backlog.add(channel, self._uncounted_bytes)
        self._undrained[channel] = self._undrained.get(channel, 0) + self._uncounted_bytes
        self._uncounted_bytes = 0

    def _charge_patterns(self, streams: tuple[Stream, ...], payload_count: int, size_bytes: int) -> None:
        """Count the cost of a publication for each stream, or raise TooLarge."""
        count = len([stream for stream in streams if stream.receivers])
        if count * size_bytes > limits.FAN_OUT_BYTES_MAX:
            raise TooLarge(
                f"{count} subscribed patterns match the channel, so one call can publish at most "
                f"{limits.FAN_OUT_BYTES_MAX // count} bytes, not {size_bytes}: publish less at once"
            )
        self._turn_cost += len(streams) * (_COST_PER_PAYLOAD * payload_count + size_bytes // _BYTES_PER_COST)

    def _look_up(self, channel: bytes) -> tuple[Stream, ...]:
        """Return the streams of a channel and of all matching patterns, and cache them."""
        if len(self._streams_by_channel) >= _KNOWN_CHANNELS_MAX:
            self._streams_by_channel = {}
        own = self._channels.get(key_slot(channel), {}).get(channel)
        self._turn_cost += self._patterns.cost_of(channel)
        matching = self._patterns.matching(channel)
        streams = self._streams_by_channel[channel] = (*([own] if own is not None else ()), *matching)
        return streams

    # -- time -----------------------------------------------------------------------------------------------------

    @property
    def has_announcements(self) -> bool:
        """Whether subscribers wait to hear that this node leads. The next `tick` with a lease tells them."""
        return bool(self._unconfirmed) or (bool(self._newly_led) and self.receivers > 0)

    def next_deadline(self) -> float:
        """Return the time of the next `tick` in seconds; infinity if there is none."""
        due_s = self._due[0][0] if self._due else math.inf
        if self.has_announcements:
            due_s = min(due_s, self.now_s + _LEASE_CHECK_INTERVAL_S)
        return min(due_s, self._heartbeat_at_s)

    def tick(self, now_s: float, *, is_leased: bool) -> None:
        """Run the timers. While the node has a lease, also confirm new receivers and announce new leaderships."""
        self.now_s = now_s
        if is_leased and (self._newly_led or self._unconfirmed or self._last_sent):
            self._announce_leaders()
        timers_left = _TIMERS_PER_TURN
        while self._due and self._due[0][0] <= now_s and timers_left:
            timers_left -= 1
            due_s, _, stream = heapq.heappop(self._due)
            if due_s == stream.due_s:
                stream.due_s = math.inf
                self._on_timer(stream, is_leased=is_leased)
        if self._heartbeat_at_s <= now_s:
            self._heartbeat_at_s = now_s + REPEAT_S if self.receivers else math.inf
            self._outbox.append((topics.HEARTBEAT, (0, 0, 0, 1, (), ())))

    def _schedule(self, stream: Stream, after_s: float) -> None:
        due_s = (int((self.now_s + after_s) / _GRAIN_S) + 1) * _GRAIN_S
        if due_s < stream.due_s:
            stream.due_s = due_s
            heapq.heappush(self._due, (due_s, self._order(), stream))

    def _on_timer(self, stream: Stream, *, is_leased: bool) -> None:
        """Repeat the last number of a stream, or drop a stream without receivers.

        Number 0 is repeated as well: a receiver that reconnects after a restart of this node detects the new series by
        it.
        """
        if not stream.receivers:
            left_s = stream.left_at_s + DROP_AFTER_S - self.now_s
            if left_s <= 0:
                self._drop(stream)
            else:
                self._schedule(stream, left_s)
            return
        if not self._publishes(stream):
            return  # `_announce_leader` sets the timer again
        age_s = self.now_s - stream.published_at_s
        if age_s < REPEAT_S:
            self._schedule(stream, REPEAT_S - age_s)  # a message was sent since
            return
        self._schedule(stream, min(age_s, max(REPEAT_MAX_S, self.receivers / REPEATS_PER_S)))
        if stream.slot < 0:
            self._announce(stream.topic, stream, self._leads(self._led) if is_leased else ())
        elif is_leased:
            self._announce(stream.topic, stream, self._leads_for(stream))

    def _publishes(self, stream: Stream) -> bool:
        return stream.slot < 0 or stream.slot // self.slots_per_partition in self._led

    # -- announcements --------------------------------------------------------------------------------------------

    def _announce_leaders(self) -> None:
        newly_led, self._newly_led = self._newly_led, {}
        if newly_led and self.receivers:
            self._announce_leaderships(newly_led)
        unconfirmed, self._unconfirmed = self._unconfirmed, {}
        for receiver, stream in unconfirmed.items():
            if self._publishes(stream):
                self._schedule(stream, REPEAT_S)  # a receiver that reconnects may lose this confirmation
                self._announce(receiver, stream, self._leads(self._led) if stream.slot < 0 else self._leads_for(stream))
        self._last_sent = {}

    def _announce_leaderships(self, partitions: dict[int, None]) -> None:
        for partition in partitions:
            for stream in self._streams_of(partition):
                self._announce_leader(stream, self._leads_for(stream))
        for stream in self._patterns:
            self._announce_leader(stream, self._leads(partitions))

    def _announce_leader(self, stream: Stream, leads: tuple[Group, ...]) -> None:
        """Announce a new leader, now and again after 1 s: subscribers may have missed messages of the old one."""
        stream.published_at_s = self.now_s
        self._announce(stream.topic, stream, leads)
        self._schedule(stream, REPEAT_S)

    def _leads_for(self, stream: Stream) -> tuple[Group, ...]:
        partition = stream.slot // self.slots_per_partition
        return ((partition, self._led[partition], stream.name, ()),)

    def _leads(self, partitions: dict[int, int] | dict[int, None]) -> tuple[Group, ...]:
        return tuple([(partition, self._led[partition], b"", ()) for partition in partitions])

    def _announce(self, topic: bytes, stream: Stream, leads: tuple[Group, ...]) -> None:
        """Queue an announcement of the next number of a stream and of leader epochs.

        After a leadership transfer it has the last number of the previous leader; for a pattern, only the first one.
        """
        for begin in range(0, max(1, len(leads)), _LEADS_PER_MESSAGE):
            some = leads[begin : begin + _LEADS_PER_MESSAGE]
            previous = [self._last_sent.get(partition, {}).get(stream.topic) for partition, *_ in some]
            last_sent = stream.last_sent or tuple([last for last in previous if last is not None])
            self._outbox.append((topic, (stream.series, stream.number + 1, 0, 1, some, last_sent)))

    # -- sending --------------------------------------------------------------------------------------------------

    def _send_busy(self) -> None:
        """Queue the publications of all streams with new messages."""
        parts_by_payload: dict[bytes, list[bytes]] | None = {} if len(self._busy) > 1 else None
        for stream in self._busy:
            stream.published_at_s = self.now_s
            if stream.receivers:
                self._schedule(stream, REPEAT_S)
            for publication in stream.take(parts_by_payload):
                self._outbox.append((stream.topic, (stream.series, *publication, ())))
        self._busy = []

    def drain(self, header: Callable[[], tuple[bytes, int, int, int]]) -> list[ToClient]:
        """Remove and return the (topic, message) pairs to send."""
        if self._busy:
            self._send_busy()
        self._uncounted_bytes = 0
        while self._undrained:
            channel, size_bytes = self._undrained.popitem()
            self.backlog.add(channel, -size_bytes)
        if not self._outbox and not self._refused:
            return []
        cluster, source, destination, version = header()
        outbox: list[ToClient] = [
            (topic, Publication(cluster, source, destination, version, *rest)) for topic, rest in self._outbox
        ]
        for receiver in self._refused:
            text = f"the node has reached {limits.PATTERNS_MAX} patterns"
            outbox.append((receiver, ErrorReply(cluster, source, destination, version, int(ErrorCode.TOO_MANY), text)))
        self._outbox, self._refused = [], []
        return outbox
