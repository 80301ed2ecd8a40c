"""A client tries a read port less and less often while that keeps replying late."""

from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gimmal.client.net import direct_reads
from gimmal.client.net.direct_reads import Port


class LatePort:
    """A port that always greets in time, with the clock of its client."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.port, self.now = Port(), 0.0
        monkeypatch.setattr(direct_reads, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(direct_reads, "Connection", lambda *_: Mock())

    def pause_after_late_replies(self, threads: int = 1) -> float:
        """Connect, wait in vain, and let the pause pass. Return its length in seconds."""
        self.port.connect(Mock(address=("host", 1)), Mock(distance=4), has_credentials=False)
        for _ in range(threads):
            self.port.on_silence("late")
        pause_s, self.now = self.port.next_ticket_request_at - self.now, self.port.next_ticket_request_at
        return pause_s


def test_the_pause_grows_to_a_minute_although_each_greeting_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    late = LatePort(monkeypatch)
    pauses_s = [late.pause_after_late_replies() for _ in range(10)]
    assert all(earlier < later or later == 60 for earlier, later in pairwise(pauses_s))
    assert pauses_s[-1] == 60


def test_one_late_moment_of_a_useful_port_causes_only_a_short_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    late = LatePort(monkeypatch)
    first_s = late.pause_after_late_replies()
    for _ in range(3):
        late.port.replies += 10_000
        assert late.pause_after_late_replies(threads=8) == first_s
