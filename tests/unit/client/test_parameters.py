"""The relation between the timing of clients and of nodes, which neither package can assert by itself."""

from gimmal.client import parameters
from gimmal.node.queues.liveness import RECONNECT_S


def test_a_consumer_reconnects_and_sends_a_keepalive_before_a_node_gives_it_up() -> None:
    assert parameters.RECONNECT_AFTER_MAX_S + parameters.KEEPALIVE_INTERVAL_S < RECONNECT_S
