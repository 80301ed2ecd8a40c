"""Checks of a subscription: each message is received once and in order, or is covered by a reported gap.

Publishers number the messages of a channel, and only one publish call per channel is pending at a time. So the messages
missing between two received ones are known, and the gaps reported between them must cover these: with the exact number,
or with an unknown number. A message is required if it was acknowledged and its call began after the confirmation of the
subscription. A message with an unknown outcome may arrive at any time, or never.
"""

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Final

from tests.sim.violation import Violation

PENDING, PUBLISHED, UNKNOWN, REFUSED = "pending", "published", "unknown", "refused"

_NEVER: Final = float("inf")


@dataclass(slots=True)
class Sent:
    """A message as its publisher knows it."""

    began_at: float
    outcome: str = PENDING
    is_received: bool = False


@dataclass(slots=True)
class Position:
    """The position of a subscription in a channel.

    `missed` is the number of messages in the gaps reported since then; None if a gap had an unknown size.
    """

    last: int = -1
    has_gap: bool = False
    missed: int | None = 0
    received: dict[int, None] = field(default_factory=dict)


Channel = list[Sent]
"""All messages of a channel, by number."""


def end_call(name: bytes, messages: list[Sent], outcome: str) -> None:
    """Record the outcome of a publish call.

    Raises:
        Violation: the call was refused, but a subscriber has received one of its messages.
    """
    for message in messages:
        message.outcome = outcome
        if outcome == REFUSED and message.is_received:
            raise Violation("refused messages are not delivered", f"{message} in {name!r}")


class SubscriptionChecks:
    """Checks the events of one subscription, to one channel or to all channels that match a pattern."""

    def __init__(self, subscriber: str, channels: dict[bytes, Channel]) -> None:
        self.confirmed_at = _NEVER
        self.subscriber = subscriber
        self._channels = channels
        self._positions = {name: Position() for name in channels}

    def on_gap(self, missed: int | None) -> None:
        """Handle a reported gap."""
        for position in self._positions.values():
            position.has_gap = True
            position.missed = None if missed is None or position.missed is None else position.missed + missed

    def on_message(self, name: bytes, number: int) -> None:
        """Check a received message.

        Raises:
            Violation: the message is unexpected, or earlier ones are missing.
        """
        if name not in self._positions:
            raise Violation("only subscribed channels are delivered", f"{self.subscriber} got {number} of {name!r}")
        position, message = self._positions[name], self._channels[name][number]
        what = f"{self.subscriber} got {number} of {name!r}, {message.outcome}, after {position.last}"
        if number in position.received:
            raise Violation("no duplicate messages", what)
        if message.outcome == REFUSED:
            raise Violation("refused messages are not delivered", what)
        message.is_received = True
        position.received[number] = None
        if message.outcome == UNKNOWN:
            return  # the leader may have published it after later messages
        if number < position.last:
            raise Violation("messages are in order", what)
        self._check_gap(name, number, what)
        position.last, position.has_gap, position.missed = number, False, 0

    def _check_gap(self, name: bytes, number: int, what: str) -> None:
        """Check that the reported gaps cover the missing messages, and no more than these."""
        position = self._positions[name]
        missing = self._missing(name, number)
        if missing and not position.has_gap:
            raise Violation("missing messages are reported as a gap", f"{what}, and {missing} are missing")
        if position.missed is None:
            return
        if position.missed < len(missing):
            raise Violation(
                "gaps are exact", f"{what}; {position.missed} are reported as missed, {missing} are missing"
            )
        if len(self._channels) == 1 and position.last >= 0:
            messages = self._channels[name]
            most = sum(1 for other in range(position.last + 1, number) if messages[other].outcome == PUBLISHED)
            most += sum(1 for other in messages[:number] if other.outcome in (UNKNOWN, PENDING))
            if position.missed > most:
                raise Violation(
                    "gaps are exact", f"{what}; {position.missed} are reported as missed, at most {most} are"
                )

    def _missing(self, name: bytes, number: int) -> list[int]:
        """Return the messages between the last one and this one that were surely published and not received."""
        position, messages = self._positions[name], self._channels[name]
        return [
            other
            for other in range(position.last + 1, number)
            if other not in position.received
            and messages[other].outcome in (PUBLISHED, PENDING)  # or of the same call as the received message
            and messages[other].began_at >= self.confirmed_at
        ]

    def unreported(self, may_lose: Container[bytes]) -> list[str]:
        """Return the unreported losses at the end of channels, except for those that `may_lose` messages."""
        found = []
        for name, position in self._positions.items():
            if name in may_lose:
                continue
            missing = self._missing(name, len(self._channels[name]))
            if missing and (not position.has_gap or (position.missed is not None and position.missed < len(missing))):
                found.append(f"{self.subscriber} has no gap for the missing {missing} of {name!r}")
        return found

    def has(self, name: bytes, number: int) -> bool:
        """Return whether a message was received."""
        return number in self._positions[name].received
