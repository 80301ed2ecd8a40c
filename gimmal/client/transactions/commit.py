"""Commits the steps of a transaction: the client's part of the protocol in `gimmal.store.transactions`.

An attempt sends PREPARE to each participant, and then COMMIT to the home. It is repeated if it meets a lock or misses
its deadline. The first attempt prepares all participants at once, and waits for no lock there. Later ones prepare in
ascending order and wait. A transaction then only waits for a partition above all that it holds, so none deadlock.

If a backup has paused the home, the attempt aborts. The next one waits for the end of the pause without a lock.
"""

from binascii import crc32
from collections.abc import Callable, Sequence
from itertools import count
from typing import Final, NamedTuple, TypeAlias

from gimmal.client.arguments import name_text
from gimmal.client.core.calls import Call, GatherCall
from gimmal.client.core.retry import ACTION_BY_REFUSAL, UNKNOWN_REFUSAL
from gimmal.client.flows import BackgroundStep, Flow
from gimmal.errors import GimmalError, InvalidArgument, OperationTimeout, Overloaded
from gimmal.store import keys as kv
from gimmal.store.queues.commands import ACK, PRODUCE
from gimmal.store.transactions.backups import RESUMED
from gimmal.store.transactions.commands import ABORT, ACK_MARK, COMMIT, PREPARE, Vote
from gimmal.store.transactions.state import PAUSED, locks_of
from gimmal.store.transactions.steps import ORDER, Steps
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS
from gimmal.wire.messages import Refusal

PlacedStep: TypeAlias = tuple[int, Command]
"""A step with its partition."""

_HOLD_MS: Final = 2_000
_WORTH_ANOTHER_ATTEMPT: Final = Refusal.LOCKED, Refusal.TOO_LATE


class Plan(NamedTuple):
    """The steps of the COMMIT at `home`, and those of each PREPARE by partition, in ascending order."""

    home: int
    own: Steps
    prepared: dict[int, Steps]


class _Failure(NamedTuple):
    refusal: int
    step: Command
    reason: bytes


def commit(steps: Sequence[PlacedStep], new_id: Callable[[], bytes]) -> Flow[None]:
    """Apply all steps or none. `new_id` returns 16 secret bytes. Raises the error of the step that has failed."""
    if not steps:
        return
    plan, late_count = plan_of(steps), 0
    for number in count():
        try:
            failure = yield from _attempt(plan, id_of(plan, new_id()), number)
        except OperationTimeout as error:
            raise _with_late_attempts(error, late_count) from None
        if failure is None:
            return
        late_count += 1 if failure.refusal == Refusal.TOO_LATE else 0
        if failure.refusal == Refusal.PAUSED:
            yield from _wait_for_backup(plan.home)
        elif failure.refusal not in _WORTH_ANOTHER_ATTEMPT:
            raise _error_of(failure)


def plan_of(steps: Sequence[PlacedStep]) -> Plan:
    """Choose the home: the partition of the acks, else the highest one. Raises InvalidArgument for too many."""
    by_partition: dict[int, list[Command]] = {}
    for partition, step in steps:
        by_partition.setdefault(partition, []).append(step)
    if len(by_partition) > limits.TRANSACTION_PARTITIONS_MAX:
        raise InvalidArgument(
            f"the transaction uses {len(by_partition)} partitions, and the limit is "
            f"{limits.TRANSACTION_PARTITIONS_MAX}: use fewer keys, or give some of them the same {{tag}}"
        )
    for partition, step in ordering_steps(steps):
        by_partition[partition].append(step)
    highest = max(by_partition)
    home = next((partition for partition, step in steps if step[0] == ACK), highest)
    own = tuple(by_partition.pop(home))
    if not may_lock_last(home, highest, own):
        by_partition[home] = [step for step in own if step[0] != ACK]
        own = tuple([step for step in own if step[0] == ACK])
    return Plan(home, own, {partition: tuple(by_partition[partition]) for partition in sorted(by_partition)})


def id_of(plan: Plan, secret: bytes) -> bytes:
    """Return the id of an attempt. It tells full nodes whether the transaction acknowledges a message."""
    return ACK_MARK + secret[len(ACK_MARK) :] if any(step[0] == ACK for step in plan.own) else secret


def ordering_steps(steps: Sequence[PlacedStep]) -> list[PlacedStep]:
    """Return an ORDER for each partition that gets messages. Its own keys need none, because it locks them anyway."""
    shard_by_partition = {partition: step[1] for partition, step in steps if step[0] == PRODUCE}
    if not shard_by_partition:
        return []
    keys = {(partition, crc32(step[1])) for partition, step in steps if COMMANDS[step[0]].part is kv.PART}
    ordering: list[PlacedStep] = []
    for partition, shard in shard_by_partition.items():
        if checksums := sorted({checksum for other, checksum in keys if other != partition}):
            ordering.append((partition, (ORDER, shard, tuple(checksums))))
    return ordering


def may_lock_last(home: int, highest: int, steps: Steps) -> bool:
    """Return whether the COMMIT may have these steps. It waits for their locks while it holds all others."""
    return home == highest or not locks_of(steps)


def waits_for_locks(number: int, plan: Plan) -> bool:
    """Return whether attempt `number` prepares one participant after the other. A single one is in order anyway."""
    return number > 0 or len(plan.prepared) == 1


def hold_ms_of(number: int) -> int:
    """Return how long the PREPAREs of attempt `number` hold their locks. With a fixed time, slow ones never commit."""
    return min(_HOLD_MS << min(max(0, number - 1), 8), limits.TRANSACTION_HOLD_MS_MAX)


def deadline_of(votes: Sequence[Vote]) -> int:
    """Return the deadline of a COMMIT: the time after which the first participant may abort."""
    return min([deadline_ms for _, deadline_ms, _ in votes], default=0)


def has_aborted(outcome: Vote | GimmalError) -> bool:
    """Return whether the outcome of a COMMIT proves an abort. After an error, a copy of it may still be applied."""
    return not isinstance(outcome, GimmalError) and outcome[0] != 0


def _attempt(plan: Plan, transaction: bytes, number: int) -> Flow[_Failure | None]:
    """Return why the attempt has aborted, or None if it has committed."""
    asked: list[int] = []
    try:
        votes = yield from _prepare(plan, transaction, number, asked)
    except GeneratorExit:
        raise
    except BaseException:  # also an interrupt or a cancellation: no COMMIT was sent
        yield from _abort(transaction, asked)
        raise
    if isinstance(votes, _Failure):
        yield from _abort(transaction, asked)
        return votes
    (outcome,) = yield GatherCall([(plan.home, (COMMIT, transaction, deadline_of(votes), tuple(asked), plan.own))])
    if has_aborted(outcome):
        yield from _abort(transaction, asked)
    if isinstance(outcome, GimmalError):
        raise outcome
    refusal, index, reason = outcome
    return _Failure(refusal, plan.own[index], reason) if refusal else None


def _prepare(plan: Plan, transaction: bytes, number: int, asked: list[int]) -> Flow[list[Vote] | _Failure]:
    """Return the votes of all participants, or the first failure. `asked` gets those that may hold locks."""
    may_wait, votes = waits_for_locks(number, plan), list[Vote]()
    front = PREPARE, transaction, plan.home, hold_ms_of(number), may_wait
    left = list(plan.prepared)
    while left:
        partitions, left = (left[:1], left[1:]) if may_wait else (left, [])
        asked += partitions
        outcomes = yield GatherCall([(partition, (*front, plan.prepared[partition])) for partition in partitions])
        failures: list[_Failure] = []
        for partition, outcome in zip(partitions, outcomes, strict=True):
            if isinstance(outcome, GimmalError):
                raise not_applied(outcome)
            refusal, index, reason = outcome
            if refusal:
                asked.remove(partition)
                failures.append(_Failure(refusal, plan.prepared[partition][index], reason))
        if failures:
            return min(failures, key=lambda failure: failure.refusal != Refusal.CONFLICT)  # it may explain the others
        votes += outcomes
    return votes


def _abort(transaction: bytes, partitions: Sequence[int]) -> Flow[None]:
    if partitions:
        yield BackgroundStep(GatherCall([(partition, (ABORT, transaction)) for partition in partitions]))


def _wait_for_backup(home: int) -> Flow[None]:
    while True:
        try:
            yield Call([(home, (RESUMED,))], list)
        except Overloaded:
            continue  # the call has used all its attempts
        except OperationTimeout:
            raise Overloaded(f"transaction: {PAUSED.text}; nothing was applied: retry after the backup") from None
        return


def not_applied(error: GimmalError) -> GimmalError:
    """Return the error of a transaction for that of an operation before its COMMIT."""
    if isinstance(error, OperationTimeout) and error.maybe_applied:
        operation, _, _ = str(error).partition("; it was sent")
        return OperationTimeout(f"{operation}; the transaction was not applied: retry", maybe_applied=False)
    return error


def _with_late_attempts(error: OperationTimeout, late_count: int) -> OperationTimeout:
    """Return a timeout that also names its cause, if earlier attempts have used up the time."""
    if not late_count:
        return error
    cause = f"Earlier attempts that have missed their deadline (TOO_LATE): {late_count:,}. Run gimmal doctor"
    return OperationTimeout(f"{error}. {cause}", maybe_applied=error.maybe_applied)


def _error_of(failure: _Failure) -> GimmalError:
    _, kind = ACTION_BY_REFUSAL.get(failure.refusal, UNKNOWN_REFUSAL)
    spec = COMMANDS[failure.step[0]]
    (name,) = spec.names(failure.step)
    reason = failure.reason.decode(errors="replace")
    return kind(f"{spec.name} {name_text(name)!r} in a transaction: {reason}; nothing was applied")
