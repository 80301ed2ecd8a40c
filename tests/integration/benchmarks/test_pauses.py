"""The events of `benchmarks.pauses` take place, and a bystander's calls during them succeed."""

import sys
from contextlib import ExitStack

import pytest

from benchmarks import pauses

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")]

ALWAYS = ("purge", "repair")


@pytest.mark.parametrize("event", pauses.EVENTS)
def test_no_call_fails_during_an_event(event: str, *, full: bool) -> None:
    if event not in ALWAYS and not full:
        pytest.skip("each event takes ten seconds or more: run it with --full")
    with ExitStack() as stack:
        scene = pauses.Scene(stack, 20_000)
        pauses.EVENTS[event](scene)
    assert scene.rows
    for row in scene.rows:
        assert row.calls
        assert not any(call.has_failed for call in row.calls)
