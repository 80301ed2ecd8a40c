"""Evaluates the journals of queue workers: fills the ledger, explains redeliveries and measures their delay.

Each redelivery needs a reason, found in what was done to the workers, not in what the cluster reports: a nack, a killed
consumer, a consumer that was paused until it was lost, or an expired lease. `QueueAnalysis.reasons` counts them; the
ledger reports the unexplained ones.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

from gimmal.testing import QueueLedger
from tests.integration.faults.delivery_options import DeliveryOptionsCheck
from tests.integration.faults.gaps import Gaps
from tests.integration.faults.plan import Kind
from tests.integration.faults.queue_journal import (
    NO_GROUP_KEY,
    Event,
    ReceivedMessage,
    parse_delivery,
    parse_pair,
    read_journal,
)
from tests.integration.faults.queue_worker import FEED, SETTINGS, WITH_HANDLERS
from tests.integration.faults.stalls import FaultInterval
from tests.integration.faults.worker_processes import WorkerProcess

LOST_FROM_S: Final = 3.5
"""No shorter pause loses a consumer: a node ends a connection 3 s after its last heartbeat, then waits for 1.5 s.

On a busy machine, the last heartbeat may be 1 s old.
"""
LOST_BY_S: Final = 5.0
"""A consumer that is paused for this long is lost."""
SETTLED_AFTER_S: Final = 8.0
"""Leaders may still change this long after a fault, and each new one restarts the keepalive timeout."""
IN_FLIGHT_S: Final = 1.0
"""A resumed process receives messages sent during its pause within this time."""
SILENT_SHARDS_S: Final = 0.5 * SETTINGS["shards"]
"""The longest time for which one consume waits for shards that do not reply."""
NODE_KINDS: Final = (Kind.KILL, Kind.KILL_TWO, Kind.RESTART, Kind.PAUSE)

NACKED, KILLED, PAUSED, LEASE = "nacks", "consumers killed", "consumers paused", "leases expired"


class Delivery(NamedTuple):
    """A message with its consumer, and the times of the request and of the delivery."""

    message: ReceivedMessage
    requested_at: float
    received_at: float
    worker: WorkerProcess


class Redelivery(NamedTuple):
    """The time until another consumer received a message of a killed or paused one."""

    seconds: float
    what: str
    worker: str
    from_at: float
    is_alone: bool


class QueueAnalysis:
    """All events of all messages. `intervals` are the faults of nodes."""

    def __init__(self, workers: Iterable[WorkerProcess], intervals: list[FaultInterval], lease_s: float) -> None:
        self.ledger = QueueLedger()
        self.errors: Counter[str] = Counter()
        self.violations: list[str] = []
        self.reasons: Counter[str] = Counter()
        self.redeliveries: list[Redelivery] = []
        self.elements: set[int] = set()
        self.gaps = Gaps("a delivery of a shard", NODE_KINDS)
        self.recreated: Counter[str] = Counter()
        self.cancels: Counter[Event] = Counter()
        self.options = DeliveryOptionsCheck()
        self.acked = 0
        self.stale = 0
        self.acked_by_feeds = 0
        self.returned = 0
        self._intervals = intervals
        self._lease_s = lease_s
        self._nacked: set[tuple[int, int]] = set()
        self._tokens: dict[int, int] = {}  # of the first delivery in the journals
        self._redelivered: dict[int, list[Delivery]] = {}
        self._open: set[int] = set()
        self._cancelled_at: dict[int, float] = {}
        self._delivered_at: set[tuple[float, int]] = set()
        self._keyed: defaultdict[str, list[tuple[int, int, str]]] = defaultdict(list)
        self._suspensions: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
        workers = list(workers)
        for worker in workers:
            self._read(worker)
        for worker in workers:
            self._read_outcomes(worker)
        for key, messages in self._keyed.items():
            for _, element, message_id in sorted(messages):
                self.ledger.produced(element, message_id, key)
        self._measure_gaps()
        for element, deliveries in self._redelivered.items():
            self._find_reasons(element, deliveries)
        self.violations += self.options.violations

    # -- reading --------------------------------------------------------------------------------------------

    def _read(self, worker: WorkerProcess) -> None:
        for event, items in read_journal(worker.journal):
            match event:
                case Event.PRODUCED:
                    self._on_produced(items[0], items[1:])
                case Event.OPEN | Event.REFUSED:
                    record = self.ledger.leave_open if event is Event.OPEN else self.ledger.refuse
                    for element in map(int, items):
                        record(element)
                        if event is Event.OPEN:
                            self._open.add(element)
                case Event.EXPIRES:
                    self.options.expires_at[int(items[1])] = float(items[0])
                    self.ledger.expires(int(items[1]))
                case Event.CANCELLED | Event.CANCEL_OPEN | Event.NOT_CANCELLED:
                    self._on_cancelled(event, float(items[0]), int(items[1]))
                case Event.DELIVERED:
                    self._on_delivered(worker, float(items[1]), items[2:])
                case Event.NACKING:
                    self._nacked.update(map(parse_pair, items))
                case Event.SUSPENDED:
                    self._suspensions[worker.name].append((float(items[0]), float(items[1])))
                case Event.RETURNED:
                    self.returned += int(items[0])
                case Event.RECREATED:
                    self.recreated[" ".join(items)] += 1
                case Event.ERROR:
                    self.errors[items[0]] += 1
                case Event.VIOLATION:
                    self.violations += items

    def _on_produced(self, key: str, items: list[str]) -> None:
        for item in items:
            text, _, message_id = item.partition(":")
            element = int(text)
            self.elements.add(element)
            if key == NO_GROUP_KEY:
                self.ledger.produced(element, message_id)
            else:  # sorted by message id: replies may arrive in another order
                self._keyed[key].append((int(message_id.split("-")[1]), element, message_id))

    def _on_cancelled(self, event: Event, at: float, element: int) -> None:
        self.cancels[event] += 1
        if event is Event.CANCEL_OPEN:
            self.ledger.leave_cancel_open(element)
        elif event is Event.CANCELLED:
            self.ledger.cancelled(element)
            self._cancelled_at[element] = at
            self._redelivered[element] = []  # each of its deliveries needs a reason for its end

    def _on_delivered(self, worker: WorkerProcess, received_at: float, items: list[str]) -> None:
        for message in map(parse_delivery, items):
            self.elements.add(message.element)
            self.ledger.delivered(message.element, message.message_id, message.token, worker.name)
            self._delivered_at.add((received_at, shard_of(message.message_id)))
            if self._tokens.setdefault(message.element, message.token) != message.token:
                self._redelivered[message.element] = []

    def _read_outcomes(self, worker: WorkerProcess) -> None:
        """Read the outcome of acks, and all deliveries of messages that were delivered more than once."""
        pending_acks: dict[tuple[int, int], None] = {}
        for event, items in read_journal(worker.journal):
            if event is Event.ACKING:
                pending_acks |= dict.fromkeys(map(parse_pair, items))
            elif event is Event.DELIVERED:
                messages = [parse_delivery(item) for item in items[2:]]
                self.options.check(worker, float(items[0]), messages)
                for message in messages:
                    if message.element in self._redelivered:
                        delivery = Delivery(message, float(items[0]), float(items[1]), worker)
                        self._redelivered[message.element].append(delivery)
            elif event in (Event.ACKED, Event.STALE):
                for element, token in map(parse_pair, items):
                    pending_acks.pop((element, token), None)
                    if event is Event.STALE:
                        self.stale += 1
                        continue
                    self.acked += 1
                    self.acked_by_feeds += worker.kind == FEED
                    self.ledger.acknowledged(element, token)
        for element, _ in pending_acks:
            self.ledger.leave_ack_open(element)

    def _measure_gaps(self) -> None:
        for received_at, shard in sorted(self._delivered_at):
            self.gaps.acknowledge(shard, received_at)

    # -- reasons of redeliveries ----------------------------------------------------------------------------

    def _find_reasons(self, element: int, deliveries: list[Delivery]) -> None:
        """Find the reason of each redelivery, and measure its delay. Find why a consumer lost a cancelled message."""
        deliveries.sort(key=lambda delivery: delivery.message.token)
        if deliveries and element in self._cancelled_at:
            last = deliveries[-1]
            if self._reason(last, self._cancelled_at[element]):
                self.ledger.came_back(element, last.message.token)
        for before, after in pairwise(deliveries):
            if before.message.token == after.message.token:
                continue
            reason = self._reason(before, after.received_at)
            if not reason:
                self.reasons["unexplained"] += 1
                self.violations.append(self._describe(before, after))
                continue
            self.reasons[reason] += 1
            self.ledger.came_back(element, before.message.token)
            if reason in (KILLED, PAUSED):
                self._measure_redelivery(before, after)

    def _reason(self, before: Delivery, until: float) -> str:
        """Return why a delivery had ended without an ack at a time, or ""."""
        worker = before.worker
        if (before.message.element, before.message.token) in self._nacked:
            return NACKED
        if worker.killed_at is not None and worker.killed_at <= until:
            return KILLED
        since = _held_since(before, until, self._intervals)
        was_suspended = any(
            min(end, until) - max(begin, since) >= LOST_FROM_S for begin, end in self._suspensions[worker.name]
        )
        if was_suspended or worker.stopped_s(since, until) >= LOST_FROM_S:
            return PAUSED
        return LEASE if until - before.requested_at >= self._lease_s else ""

    def _describe(self, before: Delivery, after: Delivery) -> str:
        text = "; then ".join(
            f"{delivery.worker.name} ({delivery.worker.kind}) got {delivery.message} at {delivery.received_at:.2f} s, "
            f"requested at {delivery.requested_at:.2f} s, paused {delivery.worker.stops[-3:]}"
            for delivery in (before, after)
        )
        near = [
            interval
            for interval in self._intervals
            if before.requested_at - 5 < interval.ended_at and interval.began_at < after.received_at
        ]
        faults = ", ".join(f"{interval} from {interval.began_at:.2f} to {interval.ended_at:.2f} s" for interval in near)
        return f"redelivered without a reason: {text}; near: {faults or 'no fault of nodes'}"

    def _measure_redelivery(self, before: Delivery, after: Delivery) -> None:
        """Measure a redelivery, if it was the first one and no other event can have delayed it."""
        if before.message.retries or after.message.attempts != before.message.attempts + 1:
            return
        killed_at = before.worker.killed_at
        if killed_at is not None and killed_at <= after.received_at:
            what, from_at = KILLED, killed_at
        else:
            what = PAUSED
            begins = [
                begin for begin, end in before.worker.stops if end - begin >= LOST_BY_S and begin <= after.received_at
            ]
            if not begins:
                return
            from_at = begins[-1]
        if from_at < before.received_at or after.worker.stopped_s(from_at, after.received_at) > 0:
            return
        is_alone = not any(
            interval.began_at <= after.received_at and interval.ended_at + SETTLED_AFTER_S >= from_at
            for interval in self._intervals
        )
        self.redeliveries.append(Redelivery(after.received_at - from_at, what, before.worker.name, from_at, is_alone))

    def settled_range(self) -> tuple[int, int]:
        """Return how many messages are at least and at most completed, dead or expired, if none is left.

        Messages that may have been cancelled do not have to count. Messages that may have been produced and then have
        expired can count, although no consumer has received them.
        """
        most = len(self.elements) - self.cancels[Event.CANCELLED]
        unseen = sum(1 for element in self._open if element in self.options.expires_at and element not in self.elements)
        return most - self.cancels[Event.CANCEL_OPEN], most + unseen

    def longest_redelivery(self, what: str, *, is_alone: bool) -> Redelivery | None:
        """Return the slowest redelivery, of all or of those without a node fault nearby."""
        some = [found for found in self.redeliveries if found.what == what and (found.is_alone or not is_alone)]
        return max(some, default=None)


def _held_since(delivery: Delivery, until: float, intervals: list[FaultInterval]) -> float:
    """Return the earliest time at which the consumer may have held a message that it had lost at `until`.

    A handler receives messages that were requested earlier. What it receives right after a pause may have been in
    flight during the pause, and its journal may have the delivery before the end of the pause. A consume that has
    messages of some shards still waits for the others, so the time in which a node is down does not count.
    If the consumer was paused at `until`, the message was in flight then, however late the handler has received it.
    """
    worker, at = delivery.worker, delivery.received_at
    begins = []
    for begin, end in worker.stops:
        down_s = max((min(at, one.ended_at) - max(end, one.began_at) for one in intervals), default=0.0)
        if begin <= until <= end or abs(at - end) < IN_FLIGHT_S + min(max(down_s, 0.0), SILENT_SHARDS_S):
            begins.append(begin)
    return min([delivery.requested_at, *begins]) if worker.kind in WITH_HANDLERS else delivery.requested_at


def shard_of(message_id: str) -> int:
    """Return the shard of a message."""
    return int(message_id.partition("-")[0])


def message_history(element: object, workers: Iterable[WorkerProcess]) -> str:
    """Return all journal lines about a message, each with the time of the last delivery before it."""
    found: list[tuple[float, str]] = []
    for worker in workers:
        last_at = 0.0
        for event, items in read_journal(worker.journal):
            if event is Event.DELIVERED:
                last_at = float(items[1])
            said = [item for item in items if item.partition(":")[0] == str(element)]
            if said and event not in (Event.ERROR, Event.VIOLATION, Event.RETURNED):
                end = f", killed at {worker.killed_at:.3f} s" if worker.killed_at is not None else ""
                found.append(
                    (last_at, f"{last_at:.3f} s {worker.name} ({worker.kind}{end}) {event.name} {' '.join(said)}")
                )
    lines = [text for _, text in sorted(found, key=lambda line: line[0])]
    return "\n  ".join([f"history of {element}:", *lines])
