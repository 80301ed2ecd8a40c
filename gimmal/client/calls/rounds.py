"""Sends a call on very many keys in rounds. All at once, it would keep a node busy until that counts as failed.

A `get_many` is also divided afterwards, if its values turn out to be too large for one reply.
"""

from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, Final, TypeVar

from gimmal.client.calls.flows import Flow
from gimmal.client.calls.tags import IN_PARTS, by_tag
from gimmal.client.core.calls import Call, GatherCall
from gimmal.client.core.machine import ClientCore
from gimmal.errors import FeatureNotEnabled, GimmalError, OperationTimeout, TooLarge, Unavailable
from gimmal.hashing.slots import hash_tag
from gimmal.store.keys import GET_MANY, SET_MANY
from gimmal.version import not_enabled
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS, keys_of, size_of
from gimmal.wire.quoting import quoted, with_key

T = TypeVar("T")

_ROUND_BYTES: Final = 4 * 1024 * 1024


def needs_rounds(call: Call[Any]) -> bool:
    """Return whether a `get_many`, `set_many` or `delete_many` has more than one command could take."""
    counts = list(map(len, call.user_keys or ()))
    return sum(counts) > limits.OPERATIONS_MAX or len(call.parts) > len(counts) > 0


def in_rounds(core: ClientCore, call: Call[T]) -> Flow[T]:
    """Return the outcome of a call. After a round with an unreachable partition, the rest fails with its error."""
    if any(len(keys) > limits.OPERATIONS_MAX for keys in call.user_keys or ()):
        yield from _check_level(core, call)
    unreachable: GimmalError | None = None
    for indexes in _rounds(call):
        some = GatherCall([call.parts[index] for index in indexes])
        some.may_read_any_replica = call.may_read_any_replica
        outcomes = [unreachable] * len(indexes) if unreachable else (yield some)
        for index, outcome in zip(indexes, outcomes, strict=True):
            if isinstance(outcome, GimmalError):
                call.results[index], call.errors = None, {**(call.errors or {}), index: outcome}
                if isinstance(outcome, OperationTimeout | Unavailable):
                    unreachable = outcome
            else:
                call.results[index] = outcome
    return call.outcome()


def _check_level(core: ClientCore, call: Call[Any]) -> Flow[None]:
    """Raise FeatureNotEnabled unless all nodes take large commands. An earlier one would drop the whole request."""
    level = COMMANDS[SET_MANY].large_level
    if core.table is None or core.table.level < level:
        yield Call.for_table_refresh()
    if core.table is not None and core.table.level < level:
        what = f"{call.name} of more than {limits.OPERATIONS_MAX:,} keys with one hash tag"
        raise FeatureNotEnabled(f"{not_enabled(what, level, core.table.level)}. {IN_PARTS}")


def read_in_halves(call: Call[T]) -> Flow[T]:
    """Return the outcome of a `get_many`, after reading again each part whose values were too large for one reply."""
    errors = call.errors or {}
    for index in [index for index, error in errors.items() if isinstance(error, TooLarge)]:
        partition, command = call.parts[index]
        try:
            records = yield from _halves(call, partition, by_tag(keys_of(command)), errors[index])
        except GimmalError as error:
            errors[index] = error
            if not isinstance(error, TooLarge):
                break  # each further part could take as long to fail
        else:
            call.results[index] = tuple([records[key] for key in keys_of(command)])
            del errors[index]
    call.errors = errors or None
    return call.outcome()


def _halves(whole: Call[Any], partition: int, units: list[list[bytes]], error: GimmalError) -> Flow[dict[bytes, Any]]:
    if len(units) == 1:
        tag = quoted(hash_tag(units[0][0]))
        raise with_key(TooLarge(f"{error}. Keys with the hash tag {tag} are never divided. {IN_PARTS}"), error.key)
    records: dict[bytes, Any] = {}
    for half in units[: len(units) // 2], units[len(units) // 2 :]:
        keys = tuple(chain.from_iterable(half))
        call = Call([(partition, (GET_MANY, keys))], itemgetter(0))
        call.may_read_any_replica = whole.may_read_any_replica
        try:
            records.update(zip(keys, (yield call), strict=True))
        except TooLarge as again:
            records |= yield from _halves(whole, partition, half, again)
    return records


def _rounds(call: Call[Any]) -> Iterator[range]:
    start = count = size_bytes = 0
    for end, (_, command) in enumerate(call.parts, 1):
        count += len(keys_of(command))
        size_bytes += size_of(command)
        if count >= limits.OPERATIONS_MAX or size_bytes >= _ROUND_BYTES or end == len(call.parts):
            yield range(start, end)
            start, count, size_bytes = end, 0, 0
