"""A message, its deliveries in one consumer group, their failures, and a schedule of messages."""

from typing import Final, NamedTuple

from gimmal.wire import limits

NACKED: Final = "nack"
REJECTED: Final = "rejected"
LEASE_EXPIRED: Final = "lease"
CONSUMER_LOST: Final = "vanished"
CAUSES: Final = (NACKED, REJECTED, LEASE_EXPIRED, CONSUMER_LOST)
"""Why a delivery failed: nacked, nacked without requeue, lease expired, or consumer lost."""


class DeliveryOptions(NamedTuple):
    """When and in which order a message is delivered. Times are Unix milliseconds; 0: no delay, no expiry.

    A message with a higher `priority` is delivered first.
    """

    due_ms: int = 0
    expires_ms: int = 0
    priority: int = 0


class Message:
    """One message of a shard, with its `DeliveryOptions`. Times are Unix milliseconds.

    `needed_by` counts the consumer groups in which the message is not settled, or is a dead letter. Retention counts
    as one more. The shard drops the message when it is 0. It may count deleted groups until their memory is free.

    `scheduled_ms` is the date for which a schedule has produced it; 0 for other messages.
    """

    __slots__ = (
        "created_ms",
        "dedup_id",
        "due_ms",
        "expires_ms",
        "group_key",
        "needed_by",
        "number",
        "payload",
        "priority",
        "scheduled_ms",
    )

    def __init__(
        self, number: int, payload: bytes, group_key: bytes, dedup_id: bytes, created_ms: int, options: DeliveryOptions
    ) -> None:
        self.number = number
        self.payload = payload
        self.group_key = group_key
        self.dedup_id = dedup_id
        self.created_ms = created_ms
        self.due_ms, self.expires_ms, self.priority = options
        self.needed_by = 0
        self.scheduled_ms = 0


class Schedule(NamedTuple):
    """A message that a queue produces again and again. Times are Unix milliseconds.

    - `rule`: the fields of a `gimmal.timing.recurrence.Recurrence`.
    - `template`: payload, group key, milliseconds until expiry (0: never) and priority of its messages.
    - `version`: sequence number of the entry that changed it last.
    - `last_ms`: when it was due last, by the time of the log; before the first, when it got its rule.
    - `next_ms`: the date that a leader has planned; 0 until then.
    - `fired`: the first and the last date of a few ranges, in order. They contain all dates that have fired.
    """

    rule: tuple[int, bytes, bytes]
    template: tuple[bytes, bytes, int, int]
    version: int
    last_ms: int
    next_ms: int
    fired: tuple[int, ...] = ()


class Failure(NamedTuple):
    """A failed delivery: the consumer, one of `CAUSES`, the consumer's text, and the time in Unix milliseconds."""

    consumer: bytes
    cause: str
    text: bytes
    at_ms: int


class Delivery:
    """The deliveries of one message in one group, after the first GRANT.

    - `is_in_flight`: the message is in flight. `is_redriven`: it was a dead letter before, and does not expire any
      more.
    - `client`, `consumer`, `request`: the consume that received the message last.
    - `token`: sequence number of the GRANT. A consumer settles the delivery by it.
    - `lease`: sequence number of the entry that started the lease: the GRANT or the last EXTEND.
    - `lease_ms`: duration of the lease; 0 for the queue's setting.
    - `grants`: number of GRANTs. `attempts`: the same without those that no handler has seen.
    - `retries`: number of failures, without those in which the consumer was lost. `lost`: number of these.

    Snapshots share the deliveries of a group. So a change goes to a `copy`, except one of `is_in_flight`, which they
    ignore.
    """

    __slots__ = (
        "attempts",
        "client",
        "consumer",
        "failures",
        "grants",
        "is_in_flight",
        "is_redriven",
        "lease",
        "lease_ms",
        "lost",
        "request",
        "retries",
        "token",
    )

    def __init__(self) -> None:
        self.grants = 0
        self.attempts = 0
        self.retries = 0
        self.lost = 0
        self.token = 0
        self.client = b""
        self.consumer = b""
        self.request = 0
        self.lease = 0
        self.lease_ms = 0
        self.is_in_flight = False
        self.is_redriven = False
        self.failures: tuple[Failure, ...] = ()

    def copy(self) -> "Delivery":
        """Return an equal delivery."""
        other = Delivery()
        other.grants, other.attempts, other.retries, other.lost = self.grants, self.attempts, self.retries, self.lost
        other.token, other.lease, other.lease_ms = self.token, self.lease, self.lease_ms
        other.client, other.consumer, other.request = self.client, self.consumer, self.request
        other.is_in_flight, other.is_redriven, other.failures = self.is_in_flight, self.is_redriven, self.failures
        return other

    def failed(self, failure: Failure) -> None:
        """Count a failure. Details are kept for the first one and the latest, `FAILURES_MAX` in total."""
        if failure.cause == CONSUMER_LOST:
            self.lost += 1
        else:
            self.retries += 1
        kept = (*self.failures, failure)
        if len(kept) > limits.FAILURES_MAX:
            kept = (kept[0], *kept[-limits.FAILURES_MAX + 1 :])
        self.failures = kept
