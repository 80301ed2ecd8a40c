"""The pace of a node's background work, such as expiry, the rewrite of the log, or the move of a replica.

A client's write takes several turns on three nodes, and waits behind whatever these do meanwhile. So all work that no
client waits for follows one rule: **take a small step, wait until it is complete, and rest in proportion.** A step is
complete when the followers or the disk have it. Its duration therefore includes the load of all that take part, and
the work is slower on busy or slow nodes, without a rate that an operator has to guess.

Three more rules keep the work from falling behind for good:

- **It has a minimum speed.** A step and its rest last no longer than `ITEMS_PER_S_MIN` allows, even if the step is
  never complete. So a far link or a stuck partition cannot stop the work.
- **It outruns the clients that cause it.** For each item that they add, `OUTRUN` items are done without waiting.
- **It hurries while something waits for it,** for example because memory is short. It then takes large steps and does
  not rest, but still waits until a step is complete.

Work is counted in *items*. An item is about as much work as handling one small key.
`docs/explanation/background-work.md` lists all kinds of work, and says when they hurry.
"""

from math import inf
from typing import Final

STEP_ITEMS = 256
"""The size of a step: about a millisecond of work for each node."""

HURRIED_STEPS: Final = 4
"""How many times larger a step is while the work hurries."""

REST: Final = 3
"""The rest after a step, as a multiple of the step's duration."""

ITEMS_PER_S_MIN = 10_000.0
OUTRUN: Final = 3

ENTRY_ITEMS: Final = 4
"""The work of one small entry of a log."""

_BYTES_PER_ITEM: Final = 1_024


def items_of(count: int, size_bytes: int) -> int:
    """Return the work of copying `count` items that have this size together."""
    return count + size_bytes // _BYTES_PER_ITEM


class Pace:
    """Decides when one kind of work may continue. Times are in seconds of a monotonic clock.

    The caller does a piece of work whenever `ready_at_s` has come, and reports it with `on_work`. Small pieces add up
    to one step, so work that only trickles never waits. With `has_whole_steps`, each piece is a step of its own.
    """

    def __init__(self, *, has_whole_steps: bool = False, slowdown: int = 1) -> None:
        self._slowdown = slowdown  # divides the minimum speed
        self._has_whole_steps = has_whole_steps
        self._items = 0  # of the last step
        self._began_at_s = -inf
        self._completed_at_s = -inf
        self._owed_items = 0
        self.is_in_progress = False  # whether the last step waits for `on_complete`

    def ready_at_s(self, *, hurries: bool = False) -> float:
        """Return when the next piece of work may be done. `on_complete` and `on_added` can bring that forward."""
        if not self._is_full(HURRIED_STEPS if hurries else 1) or self._owed_items >= STEP_ITEMS:
            return -inf
        if self.is_in_progress:
            return self._latest_at_s()
        rest_s = 0.0 if hurries else REST * (self._completed_at_s - self._began_at_s)
        return min(self._completed_at_s + rest_s, self._latest_at_s())

    def _is_full(self, steps: int) -> bool:
        return self._items > 0 if self._has_whole_steps else self._items >= steps * STEP_ITEMS

    def _latest_at_s(self) -> float:
        return self._began_at_s + self._slowdown * self._items / ITEMS_PER_S_MIN

    def on_work(self, items: int, now_s: float) -> None:
        """Record a piece of work. It begins a new step if the last one is over."""
        if self._has_whole_steps or now_s >= self._latest_at_s() or (self._is_full(1) and not self.is_in_progress):
            self._items, self._began_at_s = 0, now_s
        self._items += items
        self.is_in_progress = True
        self._owed_items = max(0, self._owed_items - items)

    def on_complete(self, now_s: float) -> None:
        """Record that all work so far is complete, which begins the rest."""
        if self.is_in_progress:
            self.is_in_progress, self._completed_at_s = False, now_s

    def on_added(self, items: int) -> None:
        """Record that clients have added so much work."""
        self._owed_items += OUTRUN * items

    def on_caught_up(self) -> None:
        """Record that no work is due. What clients have added before does not speed up later work."""
        self._owed_items = 0
