"""The order in which consume requests of one group receive messages."""

from itertools import permutations

import pytest

from gimmal.node.clients import Caller, PeerMemory
from gimmal.node.queues.wait_queue import GroupRef, WaitingRequest, WaitQueue

GROUP = GroupRef(0, b"tasks", b"workers")


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_requests_without_a_message_keep_their_order_of_arrival(order: tuple[int, ...]) -> None:
    queue = WaitQueue(PeerMemory().consumes)
    requests = [WaitingRequest(GROUP, b"client", b"worker", number, Caller(b"peer", 5.0)) for number in range(4)]
    for request in requests:
        queue.add(request)
    for request in requests[:3]:
        queue.reserve(request, 1)
    for number in order:
        queue.requeue(requests[number])
    received = []
    while (first := queue.first(GROUP)) is not None:
        received.append(first)
        queue.remove(first)
    assert received == requests
    assert not queue.reserved
