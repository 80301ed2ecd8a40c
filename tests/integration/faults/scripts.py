"""Operations of the clients during fault injection, for threads and tasks alike.

A script is a generator. It yields a `Step`, a call of a client's method, and receives its result or its error, which it
adds to the record. `Clients` runs the scripts.
"""

import random
from collections.abc import Generator
from typing import Any, Final, NamedTuple

from gimmal.errors import GimmalError
from tests.checkers.history import Operation
from tests.integration.faults.record import KEYS_PER_GENERATION, Record, key_of_partition, now

PROBE_TIMEOUT_S: Final = 1.5
PROBE_TIMEOUTS: Final = "probe timeouts"


class Step(NamedTuple):
    """A call of a client's method, and the pause after it."""

    method: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    pause_s: float


Script = Generator[Step, Any, None]
"""Receives the result of each step, or its GimmalError."""


def registers(name: str, seed: int, record: Record, pause_s: float) -> Script:
    """Read and write shared registers. Each value is written only once."""
    rng = random.Random(f"{seed} {name}")
    versions: dict[str, int] = {}
    number = 0
    while not record.is_stopping:
        number += 1
        key = record.register_key(rng.randrange(KEYS_PER_GENERATION))
        operation, step = _register_step(key, f"{name}.{number}", versions.pop(key, None), rng)
        token = record.history.begin(name, operation, now())
        outcome = yield step._replace(pause_s=pause_s)
        if isinstance(outcome, GimmalError):
            record.fail(token, outcome, now())
            continue
        record.end(token, outcome, now())
        if step.method == "get_versioned" and outcome is not None:
            versions[key] = outcome[1]


def _register_step(key: str, value: str, version: int | None, rng: random.Random) -> tuple[Operation, Step]:
    if version is None and rng.random() < 0.02:
        version = 0  # only if the key is absent
    if version is not None:
        return Operation.set(key, value, if_version=version), Step("set", (key, value), {"if_version": version}, 0.0)
    chance = rng.random()
    if chance < 0.45:
        return Operation.set(key, value), Step("set", (key, value), {}, 0.0)
    if chance < 0.53:
        return Operation.set(key, value, nx=True), Step("set", (key, value), {"nx": True}, 0.0)
    if chance < 0.60:
        return Operation.delete(key), Step("delete", (key,), {}, 0.0)
    if chance < 0.70:
        return Operation.get_versioned(key), Step("get_versioned", (key,), {}, 0.0)
    return Operation.get(key), Step("get", (key,), {}, 0.0)


def counter(key: str, seed: int, record: Record, pause_s: float) -> Script:
    """Increment a key that no other client uses."""
    rng = random.Random(f"{seed} {key}")
    ledger = record.counters[key]
    while not record.is_stopping:
        amount = rng.choice((1, 1, 1, 7))
        begun_at = now()
        outcome = yield Step("incr", (key, amount), {}, pause_s)
        if not isinstance(outcome, GimmalError):
            ledger.acknowledge(outcome, begun_at, now(), amount)
            record.acknowledge()
            continue
        record.note_error(f"incr {key}", outcome, now() - begun_at)
        if record.is_unknown(outcome):
            ledger.leave_open(amount)


def elements(prefix: str, record: Record, pause_s: float) -> Script:
    """Set each key once, and retry until the outcome is known. The value is the key."""
    number = 0
    while not record.is_stopping:
        number += 1
        key = f"{prefix}{number}"
        maybe_there, is_settled = False, False
        while not (is_settled or record.is_stopping):
            begun_at = now()
            outcome = yield Step("set", (key, key), {"nx": True}, pause_s)
            if not isinstance(outcome, GimmalError):
                if outcome is False and not maybe_there:
                    record.add_violation(f"set {key} nx returned False, and no other client sets the key")
                record.elements.acknowledge(key)
                record.acknowledge()
                break
            record.note_error(f"set {key} nx", outcome, now() - begun_at)
            is_unknown = record.is_unknown(outcome)
            maybe_there |= is_unknown
            (record.elements.leave_open if is_unknown else record.elements.refuse)(key)
            is_settled = not is_unknown and not maybe_there  # refused and not retried: the key must be absent


def probe(partition: int, record: Record, pause_s: float) -> Script:
    """Write to a partition with a short timeout, to measure the time without writes."""
    key = key_of_partition("p", partition, record.partitions)
    number = 0
    while not record.is_stopping:
        number += 1
        operation = Operation.set(key, number)
        token = record.history.begin(key, operation, now())
        outcome = yield Step("set", (key, number), {"timeout": PROBE_TIMEOUT_S}, pause_s)
        if isinstance(outcome, GimmalError):
            record.history.end_with_error(token, outcome, now())
            record.errors[PROBE_TIMEOUTS] += 1
        else:
            record.end(token, outcome, now())
            record.gaps.acknowledge(partition, now())
