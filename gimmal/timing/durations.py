"""Keeps the last measurements of a duration, such as a round trip, for their minimum, maximum or percentiles."""

from array import array


class RecentDurations:
    """The last `capacity` durations, in seconds: `values`, in any order.

    They are in an array, because each float object would be allocated between the data of its time. When that data is
    deleted, a single float keeps a megabyte of Python's heap from returning to the system.
    """

    __slots__ = ("_capacity", "_oldest", "values")

    def __init__(self, capacity: int) -> None:
        self.values = array("d")
        self._capacity = capacity
        self._oldest = 0  # an index into `values`

    def add(self, seconds: float) -> None:
        """Keep a duration, in place of the oldest one if there is no room."""
        if len(self.values) < self._capacity:
            self.values.append(seconds)
        else:
            self.values[self._oldest] = seconds
            self._oldest = (self._oldest + 1) % self._capacity
