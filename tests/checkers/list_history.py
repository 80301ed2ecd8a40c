"""Checks lists that are used as queues: each item leaves once, none is lost, and they leave in the order of arrival.

Every item is unique, arrives at the right end of a list, and leaves at the left end. It enters each list at most once.
Times are those of one clock, taken before a call and after it. Several threads may record at once.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

_SHOWN_MAX: Final = 5


class Span(NamedTuple):
    """When a call began and ended."""

    began_at: float
    ended_at: float


class ListHistory:
    """What clients have done to some lists."""

    def __init__(self) -> None:
        self._is_acknowledged: dict[str, bool] = {}  # of each item that a push may have added
        self._arrivals: dict[tuple[str, str], Span] = {}
        self._departures: list[tuple[str, str, Span]] = []
        self._empty: list[tuple[str, Span]] = []
        self._popped: list[str] = []
        self._put_back: set[str] = set()
        self._excused: list[int] = []

    def pushed(self, key: str, item: str, span: Span | None) -> None:
        """Record a push that was not refused. Without a span, its outcome is unknown."""
        self._is_acknowledged[item] = span is not None
        if span is not None:
            self._arrivals[key, item] = span

    def popped(self, key: str, items: Sequence[str], span: Span) -> None:
        """Record the result of a pop. Without items, the list was empty at some time of the span."""
        self._popped += items
        self._departures += [(key, item, span) for item in items]
        if not items:
            self._empty.append((key, span))

    def moved(self, source: str, destination: str, item: str, span: Span) -> None:
        """Record a move. One whose outcome is unknown needs no record, because it cannot lose its item."""
        self._departures.append((source, item, span))
        self._arrivals[destination, item] = span

    def put_back(self, items: Iterable[str]) -> None:
        """Record items that a failed pop returns to their list. Others may have overtaken them."""
        self._put_back.update(items)

    def excuse(self, count: int) -> None:
        """Record that a client has reported the possible loss of up to so many items."""
        self._excused.append(count)

    def violations(self, left: Mapping[str, Sequence[str]]) -> list[str]:
        """Return the first violations, given the items that each list has at the end."""
        last_at = max([span.ended_at for _, _, span in self._departures], default=0.0)
        last_at = max([last_at, *(span.ended_at for _, span in self._empty)])
        at_end = [
            (key, item, Span(last_at + place, last_at + place))
            for key, items in left.items()
            for place, item in enumerate(items, 1)
        ]
        departures = self._departures + at_end
        found = [*self._miscounted([*self._popped, *(item for _, item, _ in at_end)], departures)]
        for key in left:
            found += self._out_of_order(key, {item: span for other, item, span in departures if other == key})
        return found[:_SHOWN_MAX]

    def _miscounted(self, delivered: list[str], departures: list[tuple[str, str, Span]]) -> Iterator[str]:
        counts, by_list = Counter(delivered), defaultdict[str, Counter[str]](Counter)
        for key, item, _ in departures:
            by_list[key][item] += 1
        for counted in (counts, *by_list.values()):
            yield from (f"item {item!r} was taken {count} times" for item, count in counted.items() if count > 1)
        yield from (f"item {item!r} was never pushed" for item in counts if item not in self._is_acknowledged)
        lost = [item for item, is_acknowledged in self._is_acknowledged.items() if is_acknowledged and not counts[item]]
        if len(lost) > sum(self._excused):
            yield f"{len(lost)} items are lost, such as {lost[0]!r}; clients have reported {sum(self._excused)} at most"

    def _out_of_order(self, key: str, departures: Mapping[str, Span]) -> Iterator[str]:
        """Yield the calls that passed over an item: it had arrived before theirs, and its own pop had not begun."""
        stays = [
            (self._arrivals[key, item], span, item)
            for item, span in departures.items()
            if (key, item) in self._arrivals
        ]
        earlier = sorted(
            (came.ended_at, went.began_at, item) for came, went, item in stays if item not in self._put_back
        )
        later = [(came.began_at, went.ended_at, f"item {item!r} was taken") for came, went, item in stays]
        later += [(*span, "no item was found") for other, span in self._empty if other == key]
        index, (stayed_until, stayed) = 0, (-math.inf, "")
        for began_at, ended_at, what in sorted(later):
            while index < len(earlier) and earlier[index][0] < began_at:
                stayed_until, stayed = max((stayed_until, stayed), earlier[index][1:])
                index += 1
            if stayed_until > ended_at:
                yield f"{what} in list {key!r} by {ended_at:.3f}, while the older item {stayed!r} was there"
