"""Clients that do not read take the documented memory, however many connections they have."""

import pytest

from gimmal.node.data.plane import DataPlane
from gimmal.wire import limits
from gimmal.wire.messages import Refusal, Reply
from tests.harness.cluster.data_planes import START, execute, get, later, new_core, reply_to, request, set_

PEERS = [b"%d" % number for number in range(80)]
FORBIDDEN = [(1, "x" * 300)] * limits.OPERATIONS_MAX


@pytest.fixture
def ended() -> list[bytes]:
    return []


@pytest.fixture
def core(ended: list[bytes]) -> DataPlane:
    one = new_core()
    one.watch_connections(lambda peer: True, ended.append)
    execute(one, set_(b"large", bytes(limits.VALUE_BYTES_MAX)), set_(b"medium", bytes(100_000)))
    return one


def is_served(core: DataPlane, peer: bytes, key: bytes = b"large") -> bool:
    return execute(core, get(key), peer=peer) != [Refusal.OVERLOADED]


def test_a_large_reply_is_refused_above_the_limit_for_all(core: DataPlane) -> None:
    served = [peer for peer in PEERS if is_served(core, peer)]
    excess_bytes = len(served) * (limits.VALUE_BYTES_MAX - limits.UNREAD_SHARE_BYTES)
    assert limits.UNREAD_TOTAL_BYTES_MAX // 2 < excess_bytes <= limits.UNREAD_TOTAL_BYTES_MAX
    assert is_served(core, b"modest", b"medium")
    core.on_connection_ended(served[0], START)
    assert is_served(core, b"next")


def test_idle_clients_within_their_shares_leave_room_for_large_replies(core: DataPlane) -> None:
    for number in range(200):
        execute(core, *[get(b"medium")] * 20, peer=b"%d" % number)
    assert int(core.status()["unread_bytes"]) > limits.UNREAD_TOTAL_BYTES_MAX
    assert is_served(core, b"next")


@pytest.mark.slow
@pytest.mark.parametrize("reads", [False, True])
def test_the_connection_ends_if_refusals_are_not_read(core: DataPlane, ended: list[bytes], *, reads: bool) -> None:
    for _ in range(40):
        core.forbid(b"peer", FORBIDDEN, START)
        ((_, reply),) = core.drain()
        assert isinstance(reply, Reply)
        if reads:
            core.receive(b"peer", request(flow_token=reply.flow_token), START)
        if ended:
            break
    assert ended == ([] if reads else [b"peer"])
    assert int(core.status()["unread_bytes"]) < limits.UNREAD_REPLY_BYTES_MAX + 2 * limits.UNREAD_REFUSAL_BYTES_MAX


def test_replies_that_no_longer_count_do_not_stay_in_a_queue(core: DataPlane, ended: list[bytes]) -> None:
    reply_to(core, request(get(b"large")), peer=b"silent")
    reply_to(core, request(get(b"medium")), peer=b"idle")
    core.tick(later(200))
    assert (ended, core.status()["unread_bytes"]) == ([b"silent"], 0)
