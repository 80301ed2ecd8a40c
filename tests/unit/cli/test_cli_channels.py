"""`gimmal subscribe` with scripted events: output, and exit status."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from gimmal.cli import keys, main
from gimmal.client.pubsub.inbox import ChannelMessage, Gap

GOAL = ChannelMessage("news.sport", "Goal!")
NUMBERS = ChannelMessage("news.sport", [1, 2])
RAW = ChannelMessage("news.raw", b"\xff")


class Scripted:
    """A fake client and subscription with a list of events."""

    def __init__(self, *happens: ChannelMessage | Gap | type[BaseException]) -> None:
        self._happens = iter(happens)
        self.asked: list[tuple[Any, bool]] = []
        self.waited: list[float | None] = []
        self.is_over = False

    @contextmanager
    def subscribe(self, channel: object, *, pattern: bool) -> "Iterator[Scripted]":
        self.asked.append((channel, pattern))
        yield self
        self.is_over = True

    def get(self, timeout: float | None) -> ChannelMessage | Gap | None:
        self.waited.append(timeout)
        event = next(self._happens, None)
        if isinstance(event, type):
            raise event
        return event


def run(monkeypatch: pytest.MonkeyPatch, scripted: Scripted, *words: str) -> int:
    @contextmanager
    def connected(seeds: str, timeout: float) -> Iterator[Scripted]:
        yield scripted

    monkeypatch.setattr(keys, "connected", connected)
    return main(["subscribe", *words])


def test_messages_go_to_standard_output_and_gaps_to_standard_error(
    monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    scripted = Scripted(GOAL, Gap("news", 1), NUMBERS, Gap("news", 2000), RAW, Gap("news", None))
    assert run(monkeypatch, scripted, "news") == 0
    output, errors = capfdbinary.readouterr()
    assert output == b"Goal!\n[1, 2]\n\xff\n"
    first, *gaps = errors.decode().splitlines()
    assert first == "subscribed to 'news'; press Ctrl-C to exit"
    assert gaps[:2] == ["(1 message missed)", "(2,000 messages missed)"]
    assert gaps[2].startswith("(unknown number of messages missed: ")


def test_a_pattern_subscription_prints_the_channels(
    monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    scripted = Scripted(GOAL, RAW)
    assert run(monkeypatch, scripted, "news.*", "--pattern") == 0
    assert capfdbinary.readouterr().out == b"news.sport  Goal!\nnews.raw  \xff\n"
    assert scripted.asked == [("news.*", True)]


def test_messages_and_gaps_are_printed_as_json_lines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    scripted = Scripted(GOAL, Gap("news", 2), Gap("news", None), RAW)
    assert run(monkeypatch, scripted, "news", "--json") == 0
    assert [json.loads(line) for line in capsys.readouterr().out.splitlines()] == [
        {"channel": "news.sport", "payload": "Goal!"},
        {"channel": "news", "missed": 2},
        {"channel": "news", "missed": None},
        {"channel": "news.raw", "payload": {"base64": "/w=="}},
    ]


@pytest.mark.parametrize(
    ("words", "happens", "status", "looks"),
    [
        (["--count", "2"], [GOAL, Gap("news", 1), GOAL, GOAL], 0, 3),  # a gap does not count
        (["--count", "2"], [GOAL, KeyboardInterrupt], 1, 2),
        ([], [GOAL, KeyboardInterrupt], 0, 2),
        (["--wait", "1.5"], [GOAL], 0, 2),
        (["--wait", "1.5", "-n", "2"], [GOAL], 1, 2),
    ],
)
def test_subscribe_ends_with_the_expected_status(
    words: list[str],
    happens: list[ChannelMessage | Gap | type[BaseException]],
    status: int,
    looks: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scripted = Scripted(*happens)
    assert run(monkeypatch, scripted, "news", *words) == status
    assert scripted.waited == [1.5 if "--wait" in words else None] * looks
    assert scripted.is_over
