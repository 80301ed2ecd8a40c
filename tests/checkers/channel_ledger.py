"""A ledger for one channel: checks that each subscription received every message, or a gap in its place.

    ledger = ChannelLedger()
    ledger.subscribed("s1")                # `subscribe` has returned
    ledger.begin(7)                        # before `publish`
    ledger.acknowledge(7)                  # `publish` has returned
    ledger.received("s1", 7)
    ledger.missed("s1", 3)                 # a `Gap` of 3 messages; None: of unknown size
    ledger.check().raise_if_wrong()

Publish each payload only once: payloads identify the messages.
"""

import heapq
import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from threading import Lock

from gimmal.testing.checkers.ledgers import raise_for


@dataclass(frozen=True)
class ChannelResult:
    """The result of `ChannelLedger.check`. Pairs are (subscription, message).

    Violations:

    - `lost`: acknowledged, but neither received nor in a gap.
    - `overstated`: (subscription, number of messages that its gaps count in excess).
    - `phantoms`: received, but never published. `undead`: received, although publishing was refused.
    - `twice`: received more than once.
    - `out_of_order`: received before a message that the same publisher published earlier.

    No violations: `missed`, the total of all gaps with a number, and `unknown`, the number of gaps without one. If no
    node failed and no subscriber was slow, a test can require that both are 0.
    """

    published: int
    received: int
    missed: int
    unknown: int
    lost: tuple[tuple[Hashable, Hashable], ...]
    overstated: tuple[tuple[Hashable, int], ...]
    phantoms: tuple[tuple[Hashable, Hashable], ...]
    undead: tuple[tuple[Hashable, Hashable], ...]
    twice: tuple[tuple[Hashable, Hashable], ...]
    out_of_order: tuple[tuple[Hashable, Hashable], ...]

    def raise_if_wrong(self) -> None:
        """Return if no violation was found.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"{self.published} messages were published, {self.received} received, {self.missed} reported as missed, "
            f"and {self.unknown} gaps have no number",
            {
                "published, but neither received nor in a gap": self.lost,
                "more messages in gaps than are missing": self.overstated,
                "received but never published": self.phantoms,
                "received although refused": self.undead,
                "received more than once": self.twice,
                "received before an earlier message of the publisher": self.out_of_order,
            },
        )


class _Message:
    """The records of one message. `number` counts the messages in the order of `begin`."""

    __slots__ = ("is_acknowledged", "is_refused", "number")

    def __init__(self, number: int) -> None:
        self.number = number
        self.is_acknowledged = self.is_refused = False


class _Story:
    """The messages and gaps that a subscription received, with their positions.

    It must receive the messages from number `since` on.
    """

    __slots__ = ("gaps", "places", "since", "size", "twice")

    def __init__(self, since: int) -> None:
        self.since = since
        self.size = 0
        self.places: dict[Hashable, int] = {}
        self.gaps: list[tuple[int, int | None]] = []
        self.twice: list[Hashable] = []


@dataclass(frozen=True, slots=True)
class _Missing:
    """A message that was not received. A gap between two positions must cover it if `is_owed`, else may cover it."""

    element: Hashable
    after: int
    before: float
    is_owed: bool


class ChannelLedger:
    """The messages of one channel, or of a pattern if each channel has its own publishers. Thread-safe.

    A subscription must receive each message that was begun after it and acknowledged, or a gap at its position: after
    the messages that the same publisher published before, and before those it published later. A publisher begins a
    message when the one before has ended. The numbers of gaps must be exact. A message that is neither acknowledged
    nor refused may have been published.

    Example:
        ```python
        from gimmal.testing import ChannelLedger

        ledger = ChannelLedger()
        with db.subscribe("news") as news:
            ledger.subscribed("reader")
            ledger.begin("a goal")
            db.publish("news", "a goal")
            ledger.acknowledge("a goal")
            ledger.received("reader", news.get(timeout=5.0).payload)
        ledger.check().raise_if_wrong()
        ```
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._messages: dict[Hashable, _Message] = {}
        self._by_publisher: dict[Hashable, list[Hashable]] = {}
        self._stories: dict[Hashable, _Story] = {}

    # -- publishing -------------------------------------------------------------------------------------------------

    def begin(self, element: Hashable, publisher: Hashable = None) -> None:
        """Record a message before it is published."""
        with self._lock:
            if element not in self._messages:
                self._messages[element] = _Message(len(self._messages))
                self._by_publisher.setdefault(publisher, []).append(element)

    def acknowledge(self, element: Hashable) -> None:
        """Record that `publish` has returned."""
        with self._lock:
            self._messages[element].is_acknowledged = True

    def refuse(self, element: Hashable) -> None:
        """Record that a message was certainly not published."""
        with self._lock:
            self._messages[element].is_refused = True

    # -- subscribing ------------------------------------------------------------------------------------------------

    def subscribed(self, subscriber: Hashable) -> None:
        """Record that `subscribe` has returned. The subscription must receive all messages begun from now on."""
        with self._lock:
            self._stories.setdefault(subscriber, _Story(0)).since = len(self._messages)

    def received(self, subscriber: Hashable, element: Hashable) -> None:
        """Record the next message of a subscription."""
        with self._lock:
            story = self._stories.setdefault(subscriber, _Story(0))
            if element in story.places:
                story.twice.append(element)
            else:
                story.places[element] = story.size
            story.size += 1

    def missed(self, subscriber: Hashable, missed: int | None) -> None:
        """Record a gap of a subscription; `missed` is its number of messages, or None."""
        with self._lock:
            story = self._stories.setdefault(subscriber, _Story(0))
            story.gaps.append((story.size, missed))
            story.size += 1

    # -- the end ----------------------------------------------------------------------------------------------------

    def check(self) -> ChannelResult:
        """Check the records. Wait first: a gap at the end is reported 1 s or more after the last message."""
        with self._lock:
            lost: list[tuple[Hashable, Hashable]] = []
            overstated: list[tuple[Hashable, int]] = []
            out_of_order: list[tuple[Hashable, Hashable]] = []
            for subscriber, story in self._stories.items():
                missing, late = self._missing(story)
                out_of_order += [(subscriber, element) for element in late]
                # If one matching covers all owed messages, and another one fills all gaps, then a third one does both
                # (Mendelsohn and Dulmage, 1958). So the two conditions can be checked separately.
                uncovered, _ = _match([each for each in missing if each.is_owed], story.gaps)
                lost += [(subscriber, element) for element in uncovered]
                exact = [(place, count) for place, count in story.gaps if count is not None]
                _, unfilled = _match(missing, exact)
                overstated += [(subscriber, unfilled)] if unfilled else []
            gaps = [missed for story in self._stories.values() for _, missed in story.gaps]
            return ChannelResult(
                published=sum(message.is_acknowledged for message in self._messages.values()),
                received=sum(len(story.places) for story in self._stories.values()),
                missed=sum(missed or 0 for missed in gaps),
                unknown=gaps.count(None),
                lost=tuple(lost),
                overstated=tuple(overstated),
                phantoms=self._received(lambda element: element not in self._messages),
                undead=self._received(self._is_refused),
                twice=tuple((name, element) for name, story in self._stories.items() for element in story.twice),
                out_of_order=tuple(out_of_order),
            )

    def _is_refused(self, element: Hashable) -> bool:
        message = self._messages.get(element)
        return message is not None and message.is_refused and not message.is_acknowledged

    def _received(self, is_so: Callable[[Hashable], bool]) -> tuple[tuple[Hashable, Hashable], ...]:
        return tuple((name, each) for name, story in self._stories.items() for each in story.places if is_so(each))

    def _missing(self, story: _Story) -> tuple[list[_Missing], list[Hashable]]:
        """Return the messages that a subscription did not receive, sorted by `after`, and those out of order."""
        missing: list[_Missing] = []
        late: list[Hashable] = []
        for elements in self._by_publisher.values():
            last = -1
            absent: list[Hashable] = []
            for element in elements:
                place = story.places.get(element)
                if place is None:
                    if not self._is_refused(element):
                        absent.append(element)
                elif place < last:
                    late.append(element)
                else:
                    missing += [_Missing(each, last, place, self._is_owed(each, story)) for each in absent]
                    last, absent = place, []
            missing += [_Missing(each, last, math.inf, self._is_owed(each, story)) for each in absent]
        missing.sort(key=lambda each: each.after)
        return missing, late

    def _is_owed(self, element: Hashable, story: _Story) -> bool:
        message = self._messages[element]
        return message.is_acknowledged and message.number >= story.since


def _match(missing: list[_Missing], gaps: Sequence[tuple[int, int | None]]) -> tuple[list[Hashable], int]:
    """Assign missing messages to gaps, earliest deadline first. Return those without a gap, and the unused numbers."""
    uncovered: list[tuple[float, int]] = []
    waiting: list[tuple[float, int]] = []
    begun = unfilled = 0
    for place, count in gaps:
        while begun < len(missing) and missing[begun].after < place:
            heapq.heappush(waiting, (missing[begun].before, begun))
            begun += 1
        while waiting and waiting[0][0] < place:
            uncovered.append(heapq.heappop(waiting))
        if count is None:
            waiting = []
            continue
        filled = min(count, len(waiting))
        for _ in range(filled):
            heapq.heappop(waiting)
        unfilled += count - filled
    rest = (*uncovered, *waiting, *((0.0, index) for index in range(begun, len(missing))))
    return [missing[index].element for index in sorted(index for _, index in rest)], unfilled
