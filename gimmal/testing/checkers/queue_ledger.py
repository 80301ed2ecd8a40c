"""A test checker that finds lost, duplicate and reordered messages, for one queue and one consumer group.

    ledger = QueueLedger()
    ledger.produced("job 7", message_id)
    ledger.delivered("job 7", message.id, message.token, consumer="w1")
    ledger.acknowledged("job 7", message.token)
    ledger.check(left=[], dead=[]).raise_if_wrong()

Produce each payload only once: payloads identify the messages. Tokens (`Message.token`) increase within a shard, and
messages with the same group key are in the same shard, so tokens give the order of deliveries.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from threading import Lock

from gimmal.testing.checkers.ledgers import raise_for


@dataclass(frozen=True)
class QueueResult:
    """The result of `QueueLedger.check`. Messages are identified by their payloads.

    These attributes list violations:

    - `lost`: messages that were produced, but are neither settled, nor dead letters, nor left in the queue.
    - `phantoms`: messages that turned up although they were never produced.
    - `undead`: messages that turned up although `produce` was refused.
    - `twice`: messages that were stored twice, with two ids.
    - `after_ack`: messages that turned up again after a successful acknowledgement.
    - `shared`: messages of which the same delivery went to two consumers.
    - `acked_twice`: messages of which two deliveries were acknowledged successfully.
    - `after_cancel`: messages for which `cancel` returned True, but which are dead letters, are left in the queue, or
      were held by a consumer. A delivery counts as held unless you have recorded its end with `QueueLedger.came_back`.
    - `out_of_order`: pairs with the same group key, where the second was delivered before the last delivery of the
      first.

    These are for information only:

    - `redelivered`: the number of deliveries beyond the first of each message.
    - `cancelled`: the number of messages for which `cancel` returned True.
    - `expired`: the number of missing messages that had an expiry time.
    - `unexplained`: messages that were delivered again without a reason recorded by `QueueLedger.came_back`. If your
      test records all reasons, it can require this to be empty.
    """

    produced: int
    delivered: int
    acknowledged: int
    redelivered: int
    cancelled: int
    expired: int
    lost: tuple[Hashable, ...]
    phantoms: tuple[Hashable, ...]
    undead: tuple[Hashable, ...]
    twice: tuple[Hashable, ...]
    after_ack: tuple[Hashable, ...]
    shared: tuple[Hashable, ...]
    acked_twice: tuple[Hashable, ...]
    after_cancel: tuple[Hashable, ...]
    out_of_order: tuple[tuple[Hashable, Hashable], ...]
    unexplained: tuple[Hashable, ...]

    def raise_if_wrong(self) -> None:
        """Fail the test if the check has found a violation.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"{self.produced} messages were produced, {self.delivered} deliveries made, {self.acknowledged} settled",
            {
                "produced and lost": self.lost,
                "present but never produced": self.phantoms,
                "present although refused": self.undead,
                "with two ids": self.twice,
                "present after they were acknowledged": self.after_ack,
                "one delivery to two consumers": self.shared,
                "two deliveries acknowledged": self.acked_twice,
                "present after they were cancelled": self.after_cancel,
                "delivered before an earlier message of the group key was settled": self.out_of_order,
            },
        )


class _Story:
    """The records of one message. It uses tuples because there may be a million of these."""

    __slots__ = (
        *("ids", "tokens", "consumers", "acked", "explained"),
        *("is_acknowledged", "is_open", "is_refused", "may_be_acked", "is_redriven"),
        *("is_cancelled", "may_be_cancelled", "has_expiry"),
    )

    def __init__(self) -> None:
        self.ids: tuple[str, ...] = ()
        self.tokens: tuple[int, ...] = ()  # of its deliveries; `consumers` is parallel
        self.consumers: tuple[str, ...] = ()
        self.acked: tuple[int, ...] = ()  # tokens of successful acknowledgements
        self.explained: tuple[int, ...] = ()  # tokens of deliveries after which a redelivery is expected
        self.is_acknowledged = self.is_open = self.is_refused = self.may_be_acked = self.is_redriven = False
        self.is_cancelled = self.may_be_cancelled = self.has_expiry = False

    def name(self, message_id: str) -> None:
        if message_id not in self.ids:
            self.ids += (message_id,)

    def deliver(self, token: int, consumer: str) -> None:
        if (token, consumer) not in zip(self.tokens, self.consumers, strict=True):
            self.tokens += (token,)
            self.consumers += (consumer,)

    @property
    def is_missing(self) -> bool:
        """Whether the message was certainly produced, and neither settled nor cancelled."""
        was_there = self.is_acknowledged or (self.is_open and bool(self.tokens))
        is_settled = self.acked or self.may_be_acked or self.is_cancelled or self.may_be_cancelled
        return was_there and not is_settled

    @property
    def is_unknown(self) -> bool:
        """Whether no attempt to produce the message was recorded."""
        return not (self.is_acknowledged or self.is_open or self.is_refused)

    @property
    def is_surely_refused(self) -> bool:
        """Whether every attempt to produce the message was refused."""
        return self.is_refused and not (self.is_acknowledged or self.is_open)

    @property
    def came_back(self) -> bool:
        """Whether the message was redelivered after a successful acknowledgement."""
        return bool(self.acked) and max(self.tokens, default=0) > min(self.acked)

    @property
    def is_shared(self) -> bool:
        """Whether two consumers received the same delivery."""
        return len(set(self.tokens)) < len(self.tokens)

    @property
    def is_unexplained(self) -> bool:
        """Whether a redelivery has no recorded reason."""
        return not set(sorted(set(self.tokens))[:-1]).issubset(self.explained)

    @property
    def was_held(self) -> bool:
        """Whether a delivery has no recorded end except an acknowledgement."""
        return not set(self.tokens).issubset(self.explained)


class QueueLedger:
    """Checks that a queue does not lose, invent, reorder or wrongly repeat messages for one consumer group.

    Give each message a unique payload, record what was produced, delivered and acknowledged, and then call `check`. The
    ledger is thread-safe.

    Example:
        ```python
        from gimmal.testing import QueueLedger

        ledger, jobs = QueueLedger(), db.queue("jobs", backoff=0.0)
        for job in ("a", "b", "c"):
            ledger.produced(job, jobs.produce(job))
        for _ in range(4):
            message = jobs.consume("worker-1")
            ledger.delivered(message.payload, message.id, message.token, "worker-1")
            if message.payload == "b" and message.attempts == 1:
                jobs.nack(message, reason="once more")
                ledger.came_back(message.payload, message.token)
            else:
                jobs.ack(message)
                ledger.acknowledged(message.payload, message.token)
        result = ledger.check(left=[], dead=[letter.payload for letter in jobs.dead_letters()])
        result.raise_if_wrong()
        assert (result.redelivered, result.unexplained) == (1, ())
        ```
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._stories = defaultdict[Hashable, _Story](_Story)
        self._by_group_key: dict[Hashable, list[Hashable]] = {}

    def produced(self, element: Hashable, message_id: str, group_key: Hashable = None) -> None:
        """Record that `produce` returned an id. Record messages with the same group key in the order of producing."""
        with self._lock:
            story = self._stories[element]
            if group_key is not None and not story.is_acknowledged:
                self._by_group_key.setdefault(group_key, []).append(element)
            story.is_acknowledged = True
            story.name(message_id)

    def leave_open(self, element: Hashable) -> None:
        """Record that it is unknown whether a message was produced."""
        with self._lock:
            self._stories[element].is_open = True

    def refuse(self, element: Hashable) -> None:
        """Record that a message was certainly not produced."""
        with self._lock:
            self._stories[element].is_refused = True

    def expires(self, element: Hashable) -> None:
        """Record that a message has an expiry time: it may be missing at the end."""
        with self._lock:
            self._stories[element].has_expiry = True

    def cancelled(self, element: Hashable) -> None:
        """Record that `cancel` returned True. The queue must have one consumer group."""
        with self._lock:
            self._stories[element].is_cancelled = True

    def leave_cancel_open(self, element: Hashable) -> None:
        """Record a `cancel` whose outcome is unknown."""
        with self._lock:
            self._stories[element].may_be_cancelled = True

    # -- consuming --------------------------------------------------------------------------------------------------

    def delivered(self, element: Hashable, message_id: str, token: int, consumer: str) -> None:
        """Record that a consumer received a message. Recording the same delivery again has no effect."""
        with self._lock:
            story = self._stories[element]
            story.name(message_id)
            story.deliver(token, consumer)

    def acknowledged(self, element: Hashable, token: int) -> None:
        """Record a successful acknowledgement of a delivery."""
        with self._lock:
            story = self._stories[element]
            if token not in story.acked:
                story.acked += (token,)

    def leave_ack_open(self, element: Hashable) -> None:
        """Record an acknowledgement whose outcome is unknown."""
        with self._lock:
            self._stories[element].may_be_acked = True

    def came_back(self, element: Hashable, token: int) -> None:
        """Record a reason for a redelivery: a nack, a release, an expired lease or a lost consumer."""
        with self._lock:
            story = self._stories[element]
            if token not in story.explained:
                story.explained += (token,)

    def redriven(self, element: Hashable) -> None:
        """Record that a dead letter was redriven. Its order is not checked any more."""
        with self._lock:
            self._stories[element].is_redriven = True

    # -- the end ----------------------------------------------------------------------------------------------------

    def check(self, left: Iterable[Hashable] = (), dead: Iterable[Hashable] = ()) -> QueueResult:
        """Check the records when no operation is in progress. `left` are messages still queued, `dead` dead letters."""
        with self._lock:
            remaining = dict.fromkeys((*left, *dead))
            for element in remaining:
                self._stories.setdefault(element, _Story())
            stories = self._stories.values()
            delivered = sum(len(set(story.tokens)) for story in stories)

            def is_there(element: Hashable, story: _Story) -> bool:
                return bool(story.tokens) or element in remaining

            def is_missing(element: Hashable, story: _Story) -> bool:
                return story.is_missing and element not in remaining

            return QueueResult(
                produced=sum(story.is_acknowledged for story in stories),
                delivered=delivered,
                acknowledged=sum(bool(story.acked) for story in stories),
                redelivered=delivered - sum(bool(story.tokens) for story in stories),
                cancelled=sum(story.is_cancelled for story in stories),
                expired=len(self._all(lambda element, story: story.has_expiry and is_missing(element, story))),
                lost=self._all(lambda element, story: not story.has_expiry and is_missing(element, story)),
                phantoms=self._all(lambda element, story: story.is_unknown and is_there(element, story)),
                undead=self._all(lambda element, story: story.is_surely_refused and is_there(element, story)),
                twice=self._all(lambda _, story: len(story.ids) > 1),
                after_ack=self._all(lambda element, story: story.came_back or (story.acked and element in remaining)),
                shared=self._all(lambda _, story: story.is_shared),
                acked_twice=self._all(lambda _, story: len(story.acked) > 1),
                after_cancel=self._all(
                    lambda element, story: story.is_cancelled and (story.was_held or element in remaining)
                ),
                out_of_order=self._out_of_order(),
                unexplained=self._all(lambda _, story: story.is_unexplained),
            )

    def _all(self, is_so: Callable[[Hashable, _Story], object]) -> tuple[Hashable, ...]:
        return tuple(element for element, story in self._stories.items() if is_so(element, story))

    def _out_of_order(self) -> tuple[tuple[Hashable, Hashable], ...]:
        """Return pairs of a group key where the second message was delivered before the last delivery of the first."""
        found: list[tuple[Hashable, Hashable]] = []
        for elements in self._by_group_key.values():
            latest_token = 0
            latest: Hashable = None  # the earlier message with the highest token
            for element in elements:
                story = self._stories[element]
                if not story.tokens or story.is_redriven:
                    continue
                if min(story.tokens) <= latest_token:
                    found.append((latest, element))
                if max(story.tokens) > latest_token:
                    latest_token, latest = max(story.tokens), element
        return tuple(found)
