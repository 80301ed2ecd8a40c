"""The benchmarks detect wrong replies and lost writes."""

import asyncio
import signal
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.channels.subscriber import Checker, make_payload
from benchmarks.failover.trial import Writer
from benchmarks.harness.command import main
from benchmarks.harness.metrics import Round
from benchmarks.harness.rounds import run_round
from benchmarks.harness.rows import Load, Row, Session, Suite, System, WrongReplyError
from benchmarks.keys.clients import KeyClient
from benchmarks.keys.loads import Batches, Calls, KeyLoad, Paced
from benchmarks.queues.clients import QueueClient
from benchmarks.queues.loads import Consume, Produce
from benchmarks.servers import Gimmal, Servers
from gimmal.errors import NoRoute

READS = [Calls(), Calls(tasks=5), Calls(threads=2), Batches(), Paced()]
WRITES = [Calls(write_every=1), Calls(tasks=5, write_every=10), Batches(write_every=1), Paced(write_every=1)]
QUEUE_LOADS = [Produce(), Produce(tasks=5), Produce(batch=100), Consume(), Consume(batch=100)]


@pytest.fixture(autouse=True)
def _short_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.harness.rows.WARM_UP_S", 0.01)
    monkeypatch.setattr("gc.collect", lambda: 0)


def measure(load: Load, client: Callable[[Session], object]) -> Round:
    async def connect(session: Session) -> object:
        return client(session)

    async def run() -> Round:
        await load.open(Session("row", System("fake", Gimmal(), connect), Servers([]), AsyncExitStack(), True))
        return await run_round(load, Servers([]), 0.05)

    return asyncio.run(run())


def store(*, is_stale: bool = False, suffix: bytes = b"") -> Callable[[Session], KeyClient]:
    """Return a store; a stale one acknowledges all writes, but keeps the first value of each key."""
    values: dict[str, bytes] = {}

    def set_(key: str, value: bytes) -> bool:
        values[key] = values.get(key, value) if is_stale else value + suffix
        return True

    def set_many(items: Mapping[str, bytes]) -> bool:
        return all(map(set_, items, items.values()))

    calls: list[Any] = [values.get, set_, lambda keys: list(map(values.get, keys)), set_many]
    return lambda session: KeyClient(*map(session.awaitable, calls))


def queue(copies: int) -> Callable[[Session], QueueClient]:
    """Return a queue that delivers each message so many times."""
    messages: deque[bytes] = deque()

    def produce_many(payloads: Sequence[bytes]) -> None:
        messages.extend(payload for payload in payloads for _ in range(copies))

    def consume(most: int, _wait_s: float) -> list[bytes]:
        return [messages.popleft() for _ in range(min(most, len(messages)))]

    calls: list[Any] = [lambda payload: produce_many([payload]), produce_many, consume, len]
    return lambda session: QueueClient._make([*map(session.awaitable, calls), bytes])


@pytest.mark.parametrize("load", [*READS, *WRITES], ids=repr)
def test_a_correct_store_passes_and_a_wrong_value_fails(load: KeyLoad) -> None:
    assert measure(replace(load, key_count=200), store()).operations > 0
    with pytest.raises(WrongReplyError):
        measure(replace(load, key_count=200), store(suffix=b"!"))


@pytest.mark.parametrize("load", WRITES, ids=repr)
def test_a_lost_write_fails(load: KeyLoad) -> None:
    with pytest.raises(WrongReplyError):
        measure(replace(load, key_count=200), store(is_stale=True))


@pytest.mark.slow
@pytest.mark.parametrize("load", QUEUE_LOADS, ids=repr)
def test_a_correct_queue_passes_and_a_lost_or_repeated_message_fails(load: Load) -> None:
    assert measure(replace(load), queue(1)).operations > 0
    for copies in (0, 2):
        with pytest.raises(WrongReplyError):
            measure(replace(load), queue(copies))


def receive(numbers: Sequence[int], *, is_ordered: bool) -> int:
    reports: list[tuple[int, list[int]]] = []
    checker = Checker(reports.append, is_ordered=is_ordered)
    for number in numbers:
        checker.receive(make_payload(number, asks_for_report=True))
    return reports[-1][0]


def test_a_subscriber_reports_the_messages_before_the_first_missing_one() -> None:
    assert receive([0, 1, 2], is_ordered=True) == receive([1, 2, 0], is_ordered=False) == 3
    assert receive([0, 2, 3], is_ordered=False) == 1


@pytest.mark.parametrize(("numbers", "is_ordered"), [([0, 2], True), ([0, 0], True), ([0, 0], False), ([1, 1], False)])
def test_a_skipped_or_repeated_message_fails_a_subscriber(numbers: list[int], is_ordered: bool) -> None:
    with pytest.raises(WrongReplyError):
        receive(numbers, is_ordered=is_ordered)


def test_a_failed_write_is_unknown_and_an_older_value_is_lost() -> None:
    stop = threading.Event()

    def set_(key: str, _value: str) -> None:
        if key.endswith(":1"):
            raise NoRoute("no leader")
        if key.endswith(":3"):
            stop.set()

    def read(keys: Sequence[str]) -> list[str | None]:
        return [{"{a}:0": "trial 7", "{a}:2": "trial 6"}.get(key) for key in keys]

    cluster: Any = SimpleNamespace(client=SimpleNamespace(set=set_), read=read)
    writer = Writer(cluster, "{a}", trial=7)
    writer.write(stop)
    assert (len(writer.keys), writer.unknown, writer.count_lost()) == (3, 1, 2)


class WrongLoad(Load):
    async def open(self, session: Session) -> None:
        pass

    async def prepare(self, seconds: float) -> None:
        pass

    async def run(self, seconds: float) -> int:
        raise WrongReplyError("a key", 1, 2)


class NoServers:
    def start(self, stack: ExitStack) -> Servers:
        return Servers([])


def test_a_wrong_reply_fails_its_row_and_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(session: Session) -> None:
        pass

    monkeypatch.setattr("gc.freeze", lambda: None)
    handler = signal.getsignal(signal.SIGTERM)
    suite = Suite("suite", [Row("wrong", "title", WrongLoad(), [System("gimmal", NoServers(), connect)])], "")
    try:
        assert main([suite], arguments=["--rounds=1", f"--output={tmp_path}/run"]) == 1
    finally:
        signal.signal(signal.SIGTERM, handler)
    assert "**FAILED**: wrong" in (tmp_path / "run.md").read_text()
