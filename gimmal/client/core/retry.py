"""Counts the attempts of each operation, and computes the pause before the next one.

Most operations succeed at the first attempt and have no record here.

- An operation has ten attempts. Only a call with more than 5 s left can get extra ones.
- A refusal proves that an attempt was not applied, but not which one. An operation is *uncertain* if it was sent again
  without a refusal, or if its leader was replaced before the operation was committed. It stays uncertain until there
  are as many refusals as attempts.
- Pauses after refusals are random ("full jitter"), up to 10 ms at first and up to 1 s later. After five attempts, if
  the reason may last longer (no leader, too few in-sync replicas), the remaining attempts are spread over the time
  left. For an overloaded node, these pauses double instead, because most overloads are short. The last attempt then
  comes after more than a third of the timeout.
- A long timeout must not make a short outage long, and not every outage ends with a new table: a leader may just get
  its lease back. So while more than 5 s are left, such a spread pause is shortened to 1 s, and the operation gets an
  extra attempt. For an overloaded node, it is shortened to the time that the call has waited, if that is longer.
- While more than 5 s are left, a read also gets an extra attempt when it is sent again. A write does not, because each
  attempt that is not refused is logged.
- When a partition gets a new leader, or more in-sync replicas, its operations get one more early attempt,
  because the client may learn of that before the leader does.

`ACTION_BY_REFUSAL` maps the refusals of nodes to retries and errors. `ErrorBuilder` builds the errors of operations
that have no result. An error names the operation, its partition and its leader, then the reason, then what to do.
"""

import math
from collections.abc import Container
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from gimmal.client.core.calls import Call
from gimmal.client.core.routing import NOWHERE, Link, Routes
from gimmal.client.core.write_sessions import WriteSession
from gimmal.cluster.table import NodeRow
from gimmal.errors import (
    WAY_OUT,
    Conflict,
    DataLost,
    FeatureNotEnabled,
    GimmalError,
    GroupNotFound,
    IntegerOverflow,
    InvalidArgument,
    NoRoute,
    NotAnInteger,
    NotEnoughReplicas,
    OperationTimeout,
    OutOfDisk,
    OutOfMemory,
    Overloaded,
    PermissionDenied,
    QueueFull,
    QueueNotFound,
    QueueSettingsMismatch,
    RemoteProtocolError,
    StaleLease,
    TooLarge,
    Unavailable,
    WrongType,
    with_way_out,
)
from gimmal.timing.backoff import backoff_s
from gimmal.wire import commands, limits
from gimmal.wire.messages import Refusal

if TYPE_CHECKING:
    from random import Random


ATTEMPTS_MAX: Final = 10
_QUICK_ATTEMPTS: Final = 5
_PAUSE_FIRST_S: Final = 0.01
_PAUSE_MAX_S: Final = 1.0
_LAST_REPLY_S: Final = 1.0
"""With extra attempts, the last one has this long for its reply. A write without one would have an unknown outcome."""
_NO_EXTRA_WITHIN_S: Final = 5.0
"""No extra attempt is granted within this time before the deadline. It equals the default timeout."""


class Attempts:
    """The attempts of one operation: their number, the last refusal, and whether the outcome is uncertain.

    `extra_attempts` are those that it may have beyond `ATTEMPTS_MAX`; `resends` are those of them that a read got for a
    missing reply. Its last attempt does not count as late before `late_from`. `sent_to` is the node that has a message
    to publish, if the table has changed since.
    """

    __slots__ = (
        "_index",
        "_receipt",
        "_refused",
        "attempts",
        "extra_attempts",
        "is_uncertain",
        "late_from",
        "quick_attempts",
        "resends",
        "sent_to",
        "why",
    )

    def __init__(self) -> None:
        self.attempts = 1
        self.extra_attempts = 0
        self.is_uncertain = False
        self.late_from = -math.inf
        self.quick_attempts = _QUICK_ATTEMPTS
        self.resends = 0
        self.sent_to: NodeRow | None = None
        self.why: GimmalError | None = None
        self._refused = 0
        self._receipt = self._index = 0  # of the last refusal: the receipt of its Reply, and its place there

    @property
    def attempts_left(self) -> int:
        """The number of attempts that may still follow."""
        return ATTEMPTS_MAX + self.extra_attempts - self.attempts

    def may_retry(self, left_s: float) -> bool:
        """Return whether another attempt may follow a refusal, `left_s` seconds before the deadline."""
        return self.attempts_left > 0 and (not self.extra_attempts or left_s > _LAST_REPLY_S)

    def grant_extra(self, left_s: float) -> bool:
        """Allow one more attempt if the deadline, `left_s` seconds from now, is far enough. Return whether it is."""
        if left_s <= _NO_EXTRA_WITHIN_S:
            return False
        self.extra_attempts += 1
        return True

    def is_new_refusal(self, receipt: int, index: int) -> bool:
        """Return False if a refusal was seen before: after an interrupt, the client handles the same Reply again.

        Counted twice, it would also stand for an attempt that was applied, and a transaction would abort after its
        COMMIT.
        """
        if receipt and receipt == self._receipt and index <= self._index:
            return False
        self._receipt, self._index = receipt, index
        return True

    def on_refusal(self, *, is_attempt_over: bool, is_waiting: bool) -> None:
        """Count a refusal. `is_waiting`: the last attempt is not sent yet.

        `is_attempt_over` is False if the attempt may be applied later, or if it is repeated.
        """
        self.is_uncertain = self.attempts - is_waiting - self._refused > 1
        self._refused += is_attempt_over

    def renew(self) -> None:
        """Allow as many further attempts as a new operation has. Earlier ones may still be applied."""
        self._refused -= self.attempts - 1
        self.attempts, self.extra_attempts, self.quick_attempts = 1, 0, _QUICK_ATTEMPTS


class Retries:
    """The attempts of all operations of one client, by number."""

    def __init__(self, rng: "Random") -> None:
        self.record_by_number: dict[int, Attempts] = {}
        self._rng = rng

    def record(self, number: int) -> Attempts:
        """Return the record of an operation; a new one if it had none."""
        record = self.record_by_number.get(number)
        if record is None:
            record = self.record_by_number[number] = Attempts()
        return record

    def is_uncertain(self, number: int) -> bool:
        """Return whether an operation that is not in flight may have been applied."""
        record = self.record_by_number.get(number)
        return record is not None and record.is_uncertain

    def attempts(self, number: int) -> int:
        """Return the number of attempts of an operation, the next one included."""
        record = self.record_by_number.get(number)
        return record.attempts if record is not None else 1

    def set_late_from(self, number: int, late_from: float) -> None:
        """Set until when an operation with extra attempts waits for its reply, even if its call is late.

        Such an operation has often just been sent when its call is late, and resends would use up its attempts.
        """
        record = self.record_by_number.get(number)
        if record is not None and record.extra_attempts:
            record.late_from = late_from

    def is_late(self, number: int, now: float) -> bool:
        """Return whether the last attempt of an operation has had time for its reply, if its call is late."""
        record = self.record_by_number.get(number)
        return record is None or record.late_from <= now

    def on_partition_improved(self, number: int) -> None:
        """Allow a short pause after the next refusal of an operation: its leader may not have the new table yet."""
        record = self.record_by_number.get(number)
        if record is not None:
            record.quick_attempts = max(record.quick_attempts, record.attempts + 1)

    def plan_pause_s(self, record: Attempts, action: "RetryAction", waited_s: float, left_s: float) -> float:
        """Return the pause before the next attempt in seconds, and grant an extra attempt if it was shortened.

        The call began `waited_s` ago, and ends after `left_s`.
        """
        pause_s = self._rng.uniform(0, backoff_s(record.attempts, _PAUSE_FIRST_S, _PAUSE_MAX_S))
        if action is not RetryAction.BLOCKED and record.quick_attempts <= record.attempts and record.attempts_left > 0:
            shares = 1 << record.attempts_left if action is RetryAction.OVERLOADED else record.attempts_left
            share_s = left_s / shares
            longest_s = max(_PAUSE_MAX_S, waited_s) if action is RetryAction.OVERLOADED else _PAUSE_MAX_S
            if share_s > longest_s and action is not RetryAction.FINAL_ALONE and record.grant_extra(left_s):
                share_s = longest_s
            pause_s = max(pause_s, self._rng.uniform(0.5, 1.0) * share_s)
        if action is RetryAction.FINAL_ALONE:  # meanwhile, the replies to other attempts may arrive
            pause_s = max(pause_s, min(waited_s, left_s / 2))
        return min(pause_s, left_s - _LAST_REPLY_S) if record.extra_attempts else pause_s

    def forget_finished(self, under_way: Container[int]) -> None:
        """Drop the records of operations that are not under way."""
        records = self.record_by_number.items()
        self.record_by_number = {number: record for number, record in records if number in under_way}


class QueueDeleted(QueueNotFound):
    """The queue was deleted while a request waited for its messages."""


class GroupDeleted(GroupNotFound):
    """The consumer group was deleted while a request waited for its messages."""


class RetryAction(Enum):
    """What the client does after a refusal."""

    FINAL = auto()  # fail: every attempt is refused in the same way
    FINAL_ALONE = auto()  # fail, unless another attempt may have been applied: then retry at the same leader
    FOREIGN = auto()  # fail; with an unknown outcome if another attempt may have been applied
    TOO_OLD = auto()  # fail with an unknown outcome: the partition has forgotten the reply
    EXPIRED = auto()  # retry under a new session
    MOVED = auto()  # refresh the table, and retry at the new leader
    UNDECIDED = auto()  # the same; this attempt may still be applied
    SHORT = auto()  # retry at the same leader, and ask other nodes whether it was replaced
    OVERLOADED = auto()  # retry at the same leader, after longer pauses
    BLOCKED = auto()  # retry at the same leader within a second: a lock or a backup may end at any time


ACTION_BY_REFUSAL: Final[dict[int, tuple[RetryAction, type[GimmalError]]]] = {
    Refusal.INVALID: (RetryAction.FINAL, InvalidArgument),
    Refusal.NOT_AN_INTEGER: (RetryAction.FINAL, NotAnInteger),
    Refusal.INTEGER_OVERFLOW: (RetryAction.FINAL, IntegerOverflow),
    Refusal.WRONG_TYPE: (RetryAction.FINAL, WrongType),
    Refusal.TOO_LARGE: (RetryAction.FINAL, TooLarge),
    Refusal.DATA_LOST: (RetryAction.FINAL, DataLost),
    Refusal.NO_QUEUE: (RetryAction.FINAL, QueueNotFound),
    Refusal.NO_GROUP: (RetryAction.FINAL, GroupNotFound),
    Refusal.QUEUE_DELETED: (RetryAction.FINAL, QueueDeleted),
    Refusal.GROUP_DELETED: (RetryAction.FINAL, GroupDeleted),
    Refusal.SETTINGS_MISMATCH: (RetryAction.FINAL, QueueSettingsMismatch),
    Refusal.FORBIDDEN: (RetryAction.FINAL_ALONE, PermissionDenied),
    Refusal.NOT_ENABLED: (RetryAction.FINAL_ALONE, FeatureNotEnabled),
    Refusal.CONFLICT: (RetryAction.FINAL, Conflict),
    Refusal.STALE_DELIVERY: (RetryAction.FINAL, StaleLease),
    Refusal.TOO_LATE: (RetryAction.FINAL, Unavailable),
    Refusal.QUEUE_FULL: (RetryAction.FINAL_ALONE, QueueFull),
    Refusal.OUT_OF_MEMORY: (RetryAction.FINAL_ALONE, OutOfMemory),
    Refusal.OUT_OF_DISK: (RetryAction.FINAL_ALONE, OutOfDisk),
    Refusal.WRONG_CLUSTER: (RetryAction.FOREIGN, RemoteProtocolError),
    Refusal.TOO_OLD: (RetryAction.TOO_OLD, Unavailable),
    Refusal.SESSION_EXPIRED: (RetryAction.EXPIRED, Unavailable),
    Refusal.MOVED: (RetryAction.MOVED, NoRoute),
    Refusal.UNDECIDED: (RetryAction.UNDECIDED, NoRoute),
    Refusal.NOT_ENOUGH_REPLICAS: (RetryAction.SHORT, NotEnoughReplicas),
    Refusal.PAUSED: (RetryAction.BLOCKED, Overloaded),
    Refusal.LOCKED: (RetryAction.BLOCKED, Overloaded),
    Refusal.OVERLOADED: (RetryAction.OVERLOADED, Overloaded),
}
UNKNOWN_REFUSAL: Final = (RetryAction.OVERLOADED, Overloaded)
"""For refusal codes that this client does not define. The operation was not applied, so it is retried."""

_ADVICE: Final = {
    DataLost: "; all replicas are lost: an operator must accept the loss before the partition can be used again",
    NotEnoughReplicas: "; nothing was applied: retry when more replicas are in sync",
    Overloaded: "; retry with fewer operations at a time",
    QueueFull: "; retry when consumers have finished some messages",
    QueueSettingsMismatch: "; leave the setting out to use the queue as it is, or change the queue with `update`",
}


class ErrorBuilder:
    """Builds the errors of one client."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes

    def describe(self, call: Call[Any], number: int) -> str:
        """Return the name, key, partition and leader of an operation, for error texts."""
        partition, command = call.parts[number - call.first]
        keys = commands.keys_of(command) or command[1:2]
        shown = f" {keys[0][:64].decode('utf-8', 'backslashreplace')!r}" if keys and type(keys[0]) is bytes else ""
        more = " and others" if len(keys) > 1 else ""
        return f"{call.name}{shown}{more} (partition {partition}, {self._routes.describe_leader(partition)})"

    def refused(self, call: Call[Any], number: int, kind: type[GimmalError], text: str) -> GimmalError:
        """Return the error for a refusal. `text` is the node's explanation."""
        return kind(f"{self.describe(call, number)}: {text}{_ADVICE.get(kind, '')}")

    def unknown_outcome(self, call: Call[Any], number: int, text: str) -> OperationTimeout:
        """Return the error for an operation that may have been applied and cannot be retried."""
        if not call.has_effect:
            return OperationTimeout(f"{self.describe(call, number)}: {text}; retry", maybe_applied=False)
        text = f"{self.describe(call, number)}: {text}; {_maybe_applied(call)}"
        return OperationTimeout(text, maybe_applied=True)

    def explain_outage(self, error: GimmalError) -> None:
        """End the text of an error with the way out, if a lost majority of the voters may be its cause."""
        if isinstance(error, Unavailable | OperationTimeout):
            text, missing = str(error), self._routes.describe_missing_majority()
            if missing or WAY_OUT in text:
                error.args = (with_way_out(f"{text}; {missing}" if missing else text),)

    # -- when time is up ----------------------------------------------------------------------------------------

    def timed_out(self, call: Call[Any], number: int, record: Attempts) -> GimmalError:
        """Return the error for an operation that was in flight or uncertain at its deadline."""
        text = f"{self.describe(call, number)}: no reply within {call.timeout:g} s"
        tried = f" in {record.attempts} attempts" if record.attempts > 1 else ""
        before = f" (last refusal: {record.why})" if record.why is not None else ""
        if call.has_effect:
            text = f"{text}{tried}; {_maybe_applied(call)}{before}"
            return OperationTimeout(text, maybe_applied=True)
        return OperationTimeout(f"{text}{tried}; check the node, then retry{before}", maybe_applied=False)

    def unsent(self, call: Call[Any], number: int, link: Link, before: object) -> GimmalError:
        """Return the error for an operation that waited for a connection to its leader, and was not applied."""
        text = f"{self.describe(call, number)}: no reply within {call.timeout:g} s"
        after = f" (last error: {before})" if before else ""
        if link.address == NOWHERE:
            return NoRoute(f"{text}, nothing was sent; retry when the partition has a leader{after}")
        if link.is_ready and before:
            return NoRoute(f"{text}, nothing was sent: {before}")
        if link.is_ready:
            text += ", because the timeout expired before it could be sent; retry, or use a longer timeout"
            return OperationTimeout(text, maybe_applied=False)
        node = self._routes.describe_node(link.address)
        return NoRoute(
            f"{text}: {node} is not reachable, nothing was sent; {_advice(link, 'check that it runs')}{after}"
        )

    def unreachable(self, call: Call[Any], number: int, silent_s: float, before: str) -> GimmalError:
        """Return the error for an operation that does not wait, because no node has replied for `silent_s`."""
        advice = _advice(self._routes.leader_link(call.partition_of(number)), "check that the nodes run")
        after = f" (last error: {before})" if before else ""
        text = f"{self.describe(call, number)}: no node is reachable, and none has replied for {silent_s:.1f} s"
        return NoRoute(f"{text}; nothing was sent; {advice}{after}")

    def held(self, call: Call[Any], number: int, session: WriteSession, oldest: Call[Any] | None) -> GimmalError:
        """Return the error for a write that waited for its session. `oldest` is the call at the session's floor."""
        if session.refusal is not None:
            return self.refused(call, number, *session.refusal)
        text = f"{self.describe(call, number)}: no reply within {call.timeout:g} s"
        if session.id and oldest is not None and commands.COMMANDS[oldest.parts[0][1][0]].has_steps:
            text += (
                f" to an earlier transaction of this client, which {limits.SESSION_REPLIES_MAX - 1} writes have "
                "followed, so it was not sent. The transaction waits for a lock or for another partition: run fewer "
                "at a time, or see gimmal status"
            )
        elif session.id:
            text += f" to {limits.SESSION_REPLIES_MAX} earlier writes, so it was not sent; send fewer writes at a time"
        else:
            advice = _advice(self._routes.leader_link(session.partition), "check the node")
            text += f" to the request for a write session, so it was not sent; {advice}"
        return OperationTimeout(text, maybe_applied=False)

    def no_cluster_info(self, call: Call[Any], before: str) -> GimmalError:
        """Return the error for a call that waited for a newer cluster table."""
        text = f"{call.name}: no reply within {call.timeout:g} s"
        before = f" (last error: {before})" if before else ""
        asked = [self._routes.describe_node(address) for address, link in self._routes.links.items() if link.is_ready]
        if not asked:
            return NoRoute(f"{text}: no node is reachable; check that the nodes run, then retry{before}")
        return OperationTimeout(f"{text} from {', '.join(asked)}; retry{before}", maybe_applied=False)


def _maybe_applied(call: Call[Any]) -> str:
    if call.is_publish:
        return "it was sent and may have reached its subscribers"
    return "it was sent and may have been applied: read before you write it again"


def _advice(link: Link, check: str) -> str:
    """Return what to do about a node that has not replied."""
    if link.name_error:
        return f"{link.name_error}. Check that the node runs, and advertises a name that this client can resolve"
    return f"{check}, then retry"
