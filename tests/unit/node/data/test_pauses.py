"""A sleep of the machine ends no renewed lease in a local store, but everything else with a time to live."""

import pytest

from gimmal.node.leader.closed_store import ClosedStore
from gimmal.store import keys as kv
from gimmal.store.ephemeral import SET_EPHEMERAL
from gimmal.store.leases import RENEWED_CLAIM
from gimmal.wire.codec import pack_value
from tests.harness.cluster.stored_node import StoredNode

pytestmark = pytest.mark.slow

KEYS = b"renewed", b"ephemeral", b"fixed"


def node_with_leases(*, is_local):
    node = StoredNode()
    if is_local:
        node.core.data.closed_store = ClosedStore(lambda client: False)
    assert node.ask(kv.set_command(b"renewed", pack_value(f"holder{RENEWED_CLAIM}"), ttl_ms=5_000))
    assert node.ask((SET_EPHEMERAL, b"ephemeral", b"\x01", 5_000, bytes(8), False))
    assert node.ask(kv.set_command(b"fixed", pack_value("holder"), ttl_ms=5_000))
    return node


def existing(node):
    return [node.ask((kv.EXISTS, key)) for key in KEYS]


@pytest.mark.parametrize("is_local", [True, False])
def test_after_a_sleep_the_renewed_leases_of_a_local_store_have_the_time_that_was_left(is_local):
    node = node_with_leases(is_local=is_local)
    for _ in range(2):
        node.seconds += 600
        node.wait(1.5)
        assert existing(node) == [is_local, is_local, False]
    node.wait(2.5)
    assert existing(node) == [False] * 3, "their holders have crashed"


def test_the_time_of_an_idle_node_is_no_pause():
    node = node_with_leases(is_local=True)
    node.wait(5.1)
    assert existing(node) == [False] * 3
