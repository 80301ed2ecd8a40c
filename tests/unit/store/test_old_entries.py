"""Entries that no client may send any more keep their effect, because the logs of an upgraded cluster may have them."""

from gimmal.store import keys as kv
from gimmal.store.transactions.backups import PAUSE
from gimmal.store.transactions.commands import commit_command
from gimmal.wire.commands import is_entry, is_request
from gimmal.wire.messages import Refusal
from tests.unit.store.test_transactions import ID, Partition


def test_a_commit_that_has_failed_in_a_pause_fails_again() -> None:
    partition, pause = Partition(), (PAUSE, 1, 1_000)
    assert (is_entry(pause), is_request(pause)) == (True, False)
    commit = commit_command(ID, (kv.incr_command(b"k", 1),), deadline_ms=2**50, participants=(1,))
    partition.apply(*pause)
    assert partition.apply(*commit)[0] == Refusal.PAUSED
    partition.now_ms += 1_000
    assert partition.apply(*commit)[0] == 0
