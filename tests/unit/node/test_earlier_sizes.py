"""The size of a transaction is the same on all replicas, except in the entries of 0.9.0, which keep their effect."""

import pytest

from gimmal.store import members
from gimmal.store.collection import SORTED_SET, pack_score
from gimmal.store.transactions import bulk
from gimmal.store.transactions.commands import commit_command
from gimmal.store.transactions.steps import try_steps
from gimmal.wire import limits
from tests.harness.cluster.data_planes import DataPlanes
from tests.harness.replicas.pasts import reloaded

pytestmark = pytest.mark.slow

KEY, COUNT = b"k", 8_000
REMOVAL = bulk.REMOVE_RANGE_AT_ONCE, KEY, SORTED_SET, (b"", None, 0, 1, False), 1


@pytest.fixture(autouse=True)
def _small_transactions(monkeypatch):
    monkeypatch.setattr(limits, "TRANSACTION_BYTES_MAX", 60_000)
    monkeypatch.setattr(limits, "SMALL_STEPS_MAX", 10)


def call(planes, command):
    (reply,) = planes.call("n1", command)
    return reply


def filled():
    planes = DataPlanes()
    for first in range(0, COUNT, 1_000):
        numbers = range(first, first + 1_000)
        pairs = tuple(part for n in numbers for part in (b"%d" % (n * 2_654_435_761 % 10**12), pack_score(n)))
        call(planes, members.put_members_command(KEY, SORTED_SET, pairs))
    return planes


def fits_on_earlier_release(engine, steps):
    return try_steps(engine.keys, engine.queues, 0, steps).failure is None


@pytest.mark.source_only
def test_a_stored_transaction_of_the_earlier_release_keeps_its_effect():
    """These are the most removals that 0.9.0 applies to this sorted set, as it was written and from a snapshot."""
    engine = filled().replica("n1", KEY).engine
    fitting = [
        max(count for count in range(1, 90) if fits_on_earlier_release(one, (REMOVAL,) * count))
        for one in (engine, reloaded(engine))
    ]
    assert fitting == [43, 45]


def test_a_new_transaction_does_not_depend_on_the_blocks_of_its_leader():
    assert call(filled(), commit_command(bytes(16), (REMOVAL,) * 45))[0] == 0
