"""Plants each violation in a store in memory, and each harmless fault, and looks at the verdict of the real callers."""

import asyncio
import pickle
from collections import Counter, deque
from collections.abc import Callable
from itertools import count
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, strategies as st

from gimmal import ChannelMessage, Gap, Message
from gimmal.bench.checkers import ChannelChecker, KeyChecker, QueueChecker
from gimmal.bench.plan import Plan
from gimmal.bench.process import Callers
from gimmal.bench.verdict import Finding, Verdict
from gimmal.errors import DataLost, GimmalError, NoRoute, OperationTimeout, OutOfMemory, PermissionDenied

COUNTERS, VALUES = Plan("", concurrency=1), Plan("", concurrency=1, size=20)
BLIND_COUNTERS, BLIND_VALUES = Plan("", concurrency=1, reads=0), Plan("", concurrency=1, size=20, reads=0)
QUEUE, PUBSUB = Plan("", "queue", concurrency=1), Plan("", "pubsub", concurrency=1)
ERRORS: dict[str, Callable[[], GimmalError]] = {
    "refused": OutOfMemory,
    "unsent": lambda: OperationTimeout("", maybe_applied=False),
    "request lost": lambda: OperationTimeout("", maybe_applied=True),
    "reply lost": lambda: OperationTimeout("", maybe_applied=True),
    "delayed": lambda: OperationTimeout("", maybe_applied=True),
    "applied although refused": NoRoute,
}
HARMLESS = ["", "refused", "unsent", "request lost", "reply lost", "delayed"]


class Keys:
    """A client whose writes meet the faults with their numbers. A fault lasts until the next write."""

    def __init__(self, faults: dict[int, str]) -> None:
        self.faults, self.fault, self.writes, self.serial = faults, "", count(), count(1)
        self.history: dict[str, list[tuple[Any, int]]] = {}
        self.delayed: list[Callable[[], object]] = []

    def write(self, apply: Callable[[], Any], undo: Callable[[], object]) -> Any:
        while self.delayed:
            self.delayed.pop()()
        fault = self.fault = self.faults.get(next(self.writes), "")
        if fault == "delayed":
            self.delayed.append(apply)
        if fault == "doubled":
            apply()
        result = None if fault in ("refused", "unsent", "request lost", "delayed") else apply()
        if fault == "lost":
            undo()
        if fault == "emptied":
            self.history.clear()
        if fault in ERRORS:
            raise ERRORS[fault]()
        return result

    def versions(self, key: str) -> list[tuple[Any, int]]:
        return self.history.setdefault(key, [(0, 0)])

    def put(self, key: str, value: Any) -> Any:
        self.versions(key).append((value, next(self.serial)))
        return value

    async def incr(self, key: str) -> Any:
        return self.write(lambda: self.put(key, self.versions(key)[-1][0] + 1), self.versions(key).pop)

    async def set(self, key: str, value: bytes, if_version: int) -> Any:
        versions = self.versions(key)
        return self.write(lambda: versions[-1][1] == if_version and self.put(key, value), versions.pop)

    async def delete_many(self, keys: object) -> None:
        if "undeletable" in self.faults.values():
            raise PermissionDenied("no permission")

    async def get_versioned(self, key: str) -> Any:
        if self.fault == "truncated":
            value, version = self.versions(key)[-1]
            return value[:-1], version
        return self.versions(key)[-2 if self.fault == "stale" else -1]

    async def get(self, key: str, default: int) -> Any:
        if "down" in self.faults.values():
            raise DataLost
        return self.versions(key)[-1][0]


class Messages(Keys):
    """The same client for messages. It is also its only queue or subscription."""

    name = ""

    def __init__(self, faults: dict[int, str]) -> None:
        super().__init__(faults)
        self.waiting = deque[Any]()
        self.ack_faults = [fault for fault in faults.values() if fault.startswith("ack")]

    def queue(self, name: str, **_: object) -> "Messages":
        return self

    async def subscribe(self, name: str) -> "Messages":
        return self

    async def consume(self, timeout: float) -> None: ...

    async def delete(self) -> None: ...

    async def produce(self, value: bytes) -> None:
        self.write(lambda: self.waiting.append(Message(str(next(self.serial)), value, 0, 1, 0)), self.waiting.pop)

    async def consume_many(self, limit: int, timeout: float) -> list[Message]:
        return [] if "down" in self.faults.values() else [self.waiting.popleft() for _ in [*self.waiting][:limit]]

    async def ack_many(self, messages: list[Message]) -> None:
        fault = self.ack_faults.pop() if self.ack_faults else ""
        if fault in ("ack forgotten", "ack request lost"):
            self.waiting.extend(Message(one.id, one.payload, 0, 2, 0) for one in messages)
        if fault.endswith("lost"):
            raise OperationTimeout("", maybe_applied=True)

    async def stats(self) -> Counter[str]:
        return Counter(in_progress=len(self.waiting))

    async def publish(self, channel: str, value: bytes) -> None:
        self.write(lambda: self.waiting.append(ChannelMessage(channel, value)), self.waiting.pop)
        if self.fault in ("gap", "failover"):
            self.waiting[-1] = Gap(channel, 1 if self.fault == "gap" else None)
        if self.fault == "overtakes":
            self.waiting.insert(-1, self.waiting.pop())

    async def get(self, *_: object) -> Any:
        return self.waiting.popleft() if self.waiting and "down" not in self.faults.values() else None


def verdict_of(plan: Plan, faults: dict[int, str], *, policy: str = "refuse") -> Verdict:
    async def run() -> Verdict:
        db: Any = Keys(faults) if plan.workload == "keys" else Messages(faults)
        callers = Callers(db, Mock(), plan, 1, 0)
        await callers.open()
        calls = sum([await callers._call(callers._callers[0], 0, 0) for _ in range(200)])
        await callers.finish(lambda: False)
        callers.verdict.conclude(calls, [None if one == "silent" else one for one in policy.split()])
        return callers.verdict

    return asyncio.run(run())


def found(verdict: Verdict) -> dict[str, int]:
    return {kind.name: number for kind, number in verdict.findings.items() if number and kind != Finding.CONFIRMED}


@pytest.mark.parametrize(
    ("plan", "faults", "expected"),
    [
        *[(plan, {40: "lost"}, {"LOST": 1}) for plan in (COUNTERS, VALUES, BLIND_COUNTERS, BLIND_VALUES, QUEUE)],
        *[(plan, {40: "doubled"}, {"DOUBLED": 1}) for plan in (COUNTERS, VALUES, QUEUE)],
        *[(plan, {40: "applied although refused"}, {"DOUBLED": 1}) for plan in (COUNTERS, VALUES, QUEUE)],
        *[(plan, {40: "stale"}, {"STALE": 1}) for plan in (COUNTERS, VALUES)],
        *[(plan, {40: "emptied"}, {"LOST": 41}) for plan in (COUNTERS, VALUES)],
        (BLIND_COUNTERS, {215: "lost"}, {"LOST": 1}),  # the last write
        (BLIND_COUNTERS, {24: "request lost", 72: "doubled"}, {"UNKNOWN": 1, "DOUBLED": 1}),
        (VALUES, {40: "truncated"}, {"DAMAGED": 1}),
        (QUEUE, {207: "lost"}, {"LOST": 1}),
        (QUEUE, {0: "ack forgotten"}, {"DOUBLED": 8, "REDELIVERED": 8}),
        (PUBSUB, {40: "lost"}, {"MISSING": 1}),
        (PUBSUB, {207: "lost"}, {"MISSING": 1}),
        (PUBSUB, {40: "gap", 41: "lost"}, {"IN_GAPS": 1, "MISSING": 1}),
        (PUBSUB, {40: "failover", 42: "lost"}, {"IN_GAPS": 1, "MISSING": 1}),
        (PUBSUB, {40: "doubled"}, {"OUT_OF_ORDER": 1}),
        (PUBSUB, {40: "overtakes"}, {"OUT_OF_ORDER": 1, "MISSING": 1}),
    ],
)
def test_a_violation_is_found_and_counted_once(plan: Plan, faults: dict[int, str], expected: dict[str, int]) -> None:
    verdict = verdict_of(plan, faults)
    assert (verdict.result, found(verdict)) == ("violated", expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "more"),
    [(COUNTERS, []), (VALUES, []), (QUEUE, ["ack reply lost"]), (PUBSUB, ["gap", "failover"])],
)
@given(data=st.data())
def test_what_the_guarantees_allow_is_no_violation(plan: Plan, more: list[str], data: st.DataObject) -> None:
    faults = data.draw(st.lists(st.sampled_from(HARMLESS + more), min_size=40, max_size=40))
    verdict = verdict_of(plan, dict(enumerate(faults)))
    assert verdict.findings[Finding.UNKNOWN] == sum(map(faults.count, ("request lost", "reply lost", "delayed")))
    assert verdict.result != "violated"


@pytest.mark.parametrize(
    ("plan", "faults", "expected"),
    [
        (COUNTERS, {40: "refused", 41: "reply lost"}, {"UNKNOWN": 1}),
        (QUEUE, {0: "ack request lost"}, {"REDELIVERED": 8}),
        (PUBSUB, {40: "failover", 41: "lost"}, {"IN_GAPS": 2}),
    ],
)
def test_harmless_faults_are_counted(plan: Plan, faults: dict[int, str], expected: dict[str, int]) -> None:
    verdict = verdict_of(plan, faults)
    assert (verdict.result, found(verdict)) == ("ok", expected)


@pytest.mark.slow
@given(st.sampled_from([COUNTERS, VALUES]), st.lists(st.sampled_from([*HARMLESS, "", "", "emptied"]), min_size=80))
def test_evictions_are_no_violation(plan: Plan, faults: list[str]) -> None:
    assert verdict_of(plan, dict(enumerate(faults)), policy="lru").result != "violated"


def test_a_cache_may_drop_a_key_but_not_go_back() -> None:
    assert verdict_of(COUNTERS, {40: "emptied"}, policy="lru").result == "unchecked"
    assert "has not said" in verdict_of(COUNTERS, {40: "emptied"}, policy="refuse silent").doubt
    assert verdict_of(COUNTERS, {40: "lost", 90: "emptied"}, policy="lru").result == "violated"


@pytest.mark.parametrize("plan", [COUNTERS, QUEUE, PUBSUB])
def test_data_that_cannot_be_read_or_written_is_unchecked(plan: Plan) -> None:
    assert verdict_of(plan, {0: "down"}).result == "unchecked"
    assert verdict_of(plan, dict.fromkeys(range(300), "refused")).result == "unchecked"


@pytest.mark.parametrize(("plan", "prepared"), [(BLIND_COUNTERS, 16), (QUEUE, 8)])
def test_the_writes_before_the_load_are_not_enough_to_pass(plan: Plan, prepared: int) -> None:
    assert verdict_of(plan, dict.fromkeys(range(prepared, 300), "request lost")).result == "unchecked"


@pytest.mark.parametrize("plan", [QUEUE, PUBSUB])
def test_a_caller_sends_no_more_while_nothing_arrives(plan: Plan) -> None:
    assert verdict_of(plan, {0: "down"}).findings[Finding.CONFIRMED] <= plan.depth + 1


@pytest.mark.parametrize(("plan", "fault"), [(QUEUE, "request lost"), (QUEUE, "lost"), (PUBSUB, "gap")])
def test_a_caller_goes_on_after_more_failures_than_its_backlog(plan: Plan, fault: str) -> None:
    assert verdict_of(plan, dict.fromkeys(range(20, 60), fault)).findings[Finding.CONFIRMED] > 150


def test_data_that_cannot_be_removed_is_reported() -> None:
    assert verdict_of(COUNTERS, {0: "undeletable"}).has_leftovers


def test_checkers_keep_no_history() -> None:
    findings = Counter[Finding]()
    checkers = key, queue, channel = KeyChecker(findings), QueueChecker(findings), ChannelChecker(findings)
    for number in range(3_000):
        key.confirmed(number + 1)
        queue.unknown()
        queue.confirmed()
        queue.delivered(number, "id", 1)
        queue.found_empty()
        channel.unknown()
        channel.confirmed()
    assert len(pickle.dumps(checkers)) < 4_000


@pytest.mark.parametrize("is_failing", [False, True])
def test_callers_remove_their_data_in_turns_until_one_fails(is_failing: bool) -> None:
    class SlowKeys(Keys):
        begun = ended = peak = 0

        async def delete_many(self, keys: object) -> None:
            self.begun += 1
            self.peak = max(self.peak, self.begun - self.ended)
            for _ in range(20):
                await asyncio.sleep(0)
            self.ended += 1
            await super().delete_many(keys)

    db: Any = SlowKeys({0: "undeletable"} if is_failing else {})
    plan = Plan("", concurrency=300)
    asyncio.run(Callers(db, Mock(), plan, 1, 0).abort())
    assert db.ended == plan.concurrency
    assert (db.peak > plan.concurrency / 2) == is_failing
