"""Checks that a queue message is delivered to one consumer at a time.

A message may be redelivered when its consumer has released it, when its lease has expired, or when its client was
silent for longer than the keepalive timeout. A new leader restarts both timeouts. So an earlier redelivery, without a
release, is a violation, and so is a higher retry count without a failure. Times are measured from the start of the
earlier consume, which precedes the grant: each reported violation is real, but some are not detected.
"""

from typing import Final, NamedTuple

from tests.sim.violation import Violation

CLOCK_TOLERANCE: Final = 0.9


class Delivery(NamedTuple):
    """A message returned by a consume, which had started at `began_at`; `epoch` is that of the leader."""

    number: int
    token: int
    attempts: int
    retries: int
    client: bytes
    began_at: float
    epoch: int


class DeliveryChecks:
    """The deliveries of one queue. A delivery is exclusive for `held_s` seconds, unless its client releases it."""

    def __init__(self, held_s: float) -> None:
        self.redelivered_by_new_leader = 0
        self._held_s = held_s * CLOCK_TOLERANCE
        self._latest: dict[int, Delivery] = {}
        self._released: dict[int, bool] = {}  # released tokens, and whether as a failure

    def on_release(self, token: int, *, is_failure: bool) -> None:
        """Note that a client releases a message, or tries to."""
        self._released[token] = is_failure or self._released.get(token, False)

    def on_client_lost(self, client: bytes) -> None:
        """Note that a client was lost with all messages it held."""
        for delivery in self._latest.values():
            if delivery.client == client:
                self.on_release(delivery.token, is_failure=True)

    def on_delivery(self, delivery: Delivery, now: float) -> None:
        """Check a message returned by a consume.

        Raises:
            Violation: another consumer held the message, or its retry count is too high.
        """
        earlier = self._latest.get(delivery.number)
        if earlier is not None and earlier.token >= delivery.token:
            return  # the same delivery again, or a reply that was overtaken
        self._latest[delivery.number] = delivery
        if earlier is None:
            return
        self.redelivered_by_new_leader += earlier.epoch != delivery.epoch
        if now - earlier.began_at >= self._held_s:
            return
        if earlier.token not in self._released:
            raise Violation("deliveries are exclusive", f"{delivery}, but {earlier} was still valid")
        is_next = delivery.attempts == earlier.attempts + 1
        if is_next and delivery.retries > earlier.retries and not self._released[earlier.token]:
            raise Violation("only failures count as retries", f"{delivery} after {earlier}, which was released")
