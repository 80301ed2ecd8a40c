"""What a leader logs for an ephemeral key, and when it expires one that has returned to an earlier holder."""

import pytest

from gimmal.store import keys as kv
from gimmal.store.ephemeral import DELETE_EPHEMERAL, RENEW_EPHEMERAL, SET_EPHEMERAL
from tests.harness.cluster.stored_node import StoredNode

pytestmark = pytest.mark.slow


def entering(owner, lease_ms=60_000):
    return SET_EPHEMERAL, b"k", b"\x01", lease_ms, 8 * owner, False


def stays(node):
    assert node.ask(kv.set_command(b"k", b"\x02"))
    return node.ask((kv.TTL, b"k")) > 0


def test_a_key_stays_ephemeral_through_a_set_also_after_a_restart():
    node = StoredNode()
    assert node.ask(entering(b"a"))
    node.stop()
    node.start()
    assert stays(node)


def test_a_key_that_has_returned_is_removed_at_the_end_of_its_own_lease_without_a_read():
    node = StoredNode()
    node.ask(entering(b"a", 3_000))
    node.ask(entering(b"b"))
    node.wait(2)
    node.ask((RENEW_EPHEMERAL, (b"k", 8 * b"a"), 3_000))
    assert node.ask((DELETE_EPHEMERAL, b"k", 8 * b"b"))
    memory = node.core.data.serving.replica_manager.memory
    node.wait(2.5)
    assert memory.footprint.entries == 1
    node.wait(1)
    assert memory.footprint.entries == 0
