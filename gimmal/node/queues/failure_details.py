"""Leaves error texts and the names of consumers out of the log when a node is short of memory.

A full leader must still deliver messages and accept nacks, so each message reserves the memory for that when it is
produced (`PER_GROUP_BYTES`). Error texts and consumer names are not part of this reserve. The leader stops storing them
before they fill the node, so that the workers can still write when the cause of the failures is gone. The decision is
in the log, so all replicas store the same.

A traceback is larger than most jobs, and would take the memory that they need. So the leader drops tracebacks much
earlier than error texts: when the texts of all failures on the node have reached a small share of its limit.
"""

from collections.abc import Callable
from typing import Final

from gimmal.node.leader.component import Component, Write
from gimmal.node.leader.leadership import Leadership
from gimmal.store.queues.commands import NACK, PASS_ON, REVOKE, group_of
from gimmal.store.queues.message import DROPPED_TEXT, FRAMES_HEADING
from gimmal.store.results import Refused

_CEILING_PERCENT: Final = 95  # see the table in `gimmal.node.data.memory`
_FRAMES_SHARE: Final = 0.01

_SHARES: Final = 16
"""The messages in flight in one group get only a part of the room, because other groups may fail at the same time."""


class FailureDetails(Component):
    """Decides which details are stored. `room_below(percent)` returns the free bytes below a part of the limit."""

    def __init__(self, leadership: Leadership, room_below: Callable[[int], int], limit_bytes: int | None) -> None:
        super().__init__(leadership)
        self.prepares = [NACK, REVOKE, PASS_ON]
        self._room_below = room_below
        self._limit_bytes = limit_bytes

    def fits(self, size_bytes: int) -> bool:
        """Return whether there is room for details of this size."""
        return size_bytes * _SHARES <= self._room_below(_CEILING_PERCENT)

    def _fits_with_frames(self, size_bytes: int) -> bool:
        if self._limit_bytes is None:
            return True
        replicas = self.leadership.replica_manager.replicas.values()
        stored_bytes = sum([replica.engine.queues.footprint.failure_bytes for replica in replicas])
        return stored_bytes + size_bytes <= self._limit_bytes * _FRAMES_SHARE and self.fits(size_bytes)

    def prepare(self, write: Write) -> bool:
        """Shorten the text of a NACK unless it fits for all messages in flight: their NACKs may be in progress."""
        code, key, name, client, deliveries, retry, reason = write.command
        found = group_of(write.replica.engine.queues, key, name)
        if reason and not isinstance(found, Refused):
            _, group = found
            error, _, frames = reason.partition(FRAMES_HEADING)
            if not (frames and self._fits_with_frames(len(reason) * len(group.in_flight))):
                text = error if self.fits(len(error) * len(group.in_flight)) else DROPPED_TEXT
                write.command = code, key, name, client, deliveries, retry, text
        return True
