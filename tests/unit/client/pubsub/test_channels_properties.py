"""Whatever happens between nodes and a subscriber: each message is received once, in order, or lies in a gap."""

from collections.abc import Sequence

import pytest
from hypothesis import example, given, strategies as st

from gimmal.client.pubsub.inbox import Gap, Inbox
from gimmal.node.pubsub.broadcaster import REPEAT_MAX_S, Stream
from gimmal.wire import limits, topics
from tests.harness.cluster.channel_wire import Wire, partition_of, table_of

pytestmark = pytest.mark.slow

PUBLISH, LOSE, FIND, BREAK, MEND = "publish", "lose", "find", "break", "mend"
REPLACE, OVERTAKE, TRANSFER, CONTINUE = "replace", "overtake", "transfer", "continue"
RESTART, WAIT, READ = "restart", "wait", "read"
STEPS = (*(PUBLISH,) * 4, LOSE, FIND, BREAK, MEND, REPLACE, OVERTAKE, *(TRANSFER,) * 2, CONTINUE, RESTART, WAIT, READ)
CHANNEL = b"news"


def check_received(published: Sequence[bytes], events: Sequence[bytes | Gap], *, is_exact: bool = True) -> None:
    """Compare what was published with what came: a gap of known size is as long as it says, or longer if not exact."""
    place = 0
    missed: int | None = 0
    for event in [*events, None]:
        if isinstance(event, Gap):
            missed = None if missed is None or event.missed is None else missed + event.missed
            continue
        found = published.index(event, place) if event is not None else len(published)
        is_told = missed is None or (missed == found - place if is_exact else missed >= found - place)
        assert is_told, f"{found - place} missing before {event!r}, {missed} told of"
        place, missed = found + 1, 0


def events_of(inbox: Inbox) -> list[bytes | Gap]:
    events: list[bytes | Gap] = []
    while (event := inbox.take()) is not None:
        events.append(event if isinstance(event, Gap) else event[1])
    return events


@given(
    st.lists(st.sampled_from(STEPS), max_size=40),
    st.sampled_from((3, 1_000)),
    st.sampled_from((topics.CHANNEL, topics.PATTERN)),
)
def test_every_message_is_received_or_in_a_gap(steps: list[str], most: int, kind: bytes) -> None:
    wire = Wire(table_of("a", "b"))
    leader, epoch = "a", 1
    for partition in range(4):
        wire.node("a").broadcaster.lead(partition, epoch)
    _, inbox = wire.listen(CHANNEL, most, kind=kind)
    published: list[bytes] = []
    events: list[bytes | Gap] = []
    for step in [*steps, FIND, MEND]:
        if step == PUBLISH:
            payloads = [b"%d" % number for number in range(len(published), len(published) + 1 + len(published) % 3)]
            wire.node(leader).publish(CHANNEL, *payloads)
            published += payloads
        elif step in (LOSE, FIND):
            wire.loses = step == LOSE
        elif step == BREAK:
            wire.disconnect(leader)
        elif step == MEND:
            for name in "ab":
                wire.connect(name)
        elif step in (REPLACE, OVERTAKE):
            old, leader, epoch = leader, "b" if leader == "a" else "a", epoch + 1
            for partition in range(4):
                wire.node(leader).broadcaster.lead(partition, epoch)
            for name in (old, leader) if step == OVERTAKE else ():  # and "a" is always heard first
                published.append(b"%d" % len(published))
                wire.node(name).publish(CHANNEL, published[-1])
        elif step == TRANSFER:
            old, leader, epoch = leader, "b" if leader == "a" else "a", epoch + 1
            for partition in range(4):
                last_sent = wire.node(old).broadcaster.last_sent(partition, version=epoch)
                last_sent.source = wire.node(old).incarnation
                wire.node(leader).broadcaster.on_last_sent(last_sent)
                wire.node(old).broadcaster.stop_leading(partition)
                wire.node(leader).broadcaster.lead(partition, epoch, version=epoch + 1)
        elif step == CONTINUE:  # a new epoch of the same leader, in the turn in which it publishes
            epoch += 1
            published.append(b"%d" % len(published))
            wire.node(leader).publish(CHANNEL, published[-1])
            for partition in range(4):
                wire.node(leader).broadcaster.lead(partition, epoch)
        elif step == RESTART:
            wire.disconnect(leader)
            wire.node(leader).start_again()
            epoch += 1
            for partition in range(4):
                wire.node(leader).broadcaster.lead(partition, epoch)
            wire.connect(leader)
        elif step == WAIT:
            wire.wait(1.2, step_s=0.4)
        else:
            events += events_of(inbox)
        wire.settle()
    wire.wait(REPEAT_MAX_S + 1.5, step_s=0.5)
    # Each node numbers the messages of a pattern for itself: a loss may show again after a new leader was told of.
    check_received(published, events + events_of(inbox), is_exact=kind == topics.CHANNEL or epoch == 1)


@given(st.lists(st.lists(st.integers(1, 3 * limits.PUBLICATION_BYTES_MAX), min_size=1, max_size=9), max_size=5))
def test_whatever_is_published_fits_into_publications(batches: list[list[int]]) -> None:
    stream = Stream(b"topic", CHANNEL, 1, 1)
    payloads = [[bytes([index]) * size for index, size in enumerate(batch)] for batch in batches]
    for batch in payloads:
        stream.add(partition_of(CHANNEL), 1, CHANNEL, tuple(batch), sum(map(len, batch)))
    got: list[bytes] = []
    for first, part, _, groups in stream.take():
        sent = [payload for *_, some in groups for payload in some]
        assert sum(map(len, sent)) <= limits.PUBLICATION_BYTES_MAX
        assert first == len(got) + (1 if part == 0 else 0)
        if part:
            got[-1] += sent[0]
        else:
            got += sent
    assert got == [payload for batch in payloads for payload in batch]
    assert stream.number == len(got)


@given(
    st.lists(st.one_of(st.integers(1, 12), st.integers(50, 120), st.none(), st.just(0)), max_size=40),
    st.sampled_from((1, 2, 3, 9, 200)),
    st.sampled_from(("drop_oldest", "drop_newest")),
)
@example([2, 0, 120, 120], 200, "drop_oldest")  # one message is in the hand when there is too little room
@example([2, 0, 120, 120], 200, "drop_newest")
@example([10, 0] * 1_200, 500, "drop_oldest")  # every other event is a gap by then
@example([10, 0] * 1_200, 500, "drop_newest")
def test_an_inbox_loses_nothing_in_silence(steps: list[int | None], most: int, overflow: str) -> None:
    """A number puts so many messages in, 0 takes one event out, None is a gap of one message."""
    inbox = Inbox("news", most, overflow)  # type: ignore[arg-type] # the strategy knows the two
    published: list[bytes] = []
    events: list[bytes | Gap] = []
    for step in steps:
        if step is None:
            published.append(b"%d" % len(published))
            inbox.put_gap(1)
        elif step:
            payloads = tuple(b"%d" % number for number in range(len(published), len(published) + step))
            published += payloads
            inbox.put(CHANNEL, payloads)
        elif (event := inbox.take()) is not None:
            events.append(event if isinstance(event, Gap) else event[1])
    rest = events_of(inbox)
    assert sum(not isinstance(event, Gap) for event in rest) <= most
    check_received(published, events + rest)
