"""Whether anybody is behind an address, asked over real sockets."""

import asyncio
import errno
import socket
import time

import pytest

from gimmal.node.net import peers
from gimmal.node.net.peers import ProbeResult, probe_address
from gimmal.system.endpoints import Endpoint, numeric
from tests.integration.node.test_peer_transport import free_address


def test_only_a_machine_that_refuses_is_proof(monkeypatch: pytest.MonkeyPatch) -> None:
    accepted, refused, none = ProbeResult.ACCEPTED, ProbeResult.REFUSED, ProbeResult.NONE
    with socket.create_server(("127.0.0.1", 0)) as server:
        somebody, nobody = f"127.0.0.1:{server.getsockname()[1]}", free_address()
        cannot_be_reached = "[fe80::1]:7701"  # it says on no network which
        assert asyncio.run(probe_address(nobody)) is refused
        assert asyncio.run(probe_address(somebody)) is accepted
        assert asyncio.run(probe_address(cannot_be_reached)) is none
        assert asyncio.run(probe_address("no-such-host.invalid:7701")) is none

        ends = [end for end in map(numeric, (nobody, somebody, cannot_be_reached)) if end is not None]
        for endpoints, answer in (
            (ends[:1], refused),
            (ends[:2], accepted),
            (ends[::2], none),
            (ends[:1] * 2, refused),
        ):

            async def resolve(_address: str, found: list[Endpoint] = endpoints) -> list[Endpoint]:
                return found

            monkeypatch.setattr(peers, "resolve", resolve)
            assert asyncio.run(probe_address("name:1")) is answer
            assert asyncio.run(probe_address("name:1", ends[0])) is answer  # not refused if it lives elsewhere by now
            assert asyncio.run(probe_address("name:1", ends[1])) is accepted
            assert asyncio.run(probe_address("name:1", ends[2])) is none


def test_a_node_that_is_too_busy_to_look_still_learns_what_became_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "_ANSWERED_WITHIN_S", 0.01)

    async def knock_and_be_busy(address: str) -> ProbeResult:
        knocking_there = asyncio.create_task(probe_address(address))
        await asyncio.sleep(0)
        time.sleep(0.05)  # the loop hangs
        return await knocking_there

    with socket.create_server(("127.0.0.1", 0)) as server:
        assert asyncio.run(knock_and_be_busy(f"127.0.0.1:{server.getsockname()[1]}")) is ProbeResult.ACCEPTED
    assert asyncio.run(knock_and_be_busy(free_address())) is ProbeResult.REFUSED


def test_without_room_for_another_socket_nobody_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    endpoint = numeric(free_address())
    assert endpoint is not None

    def fail(*_arguments: object) -> socket.socket:
        raise OSError(errno.EMFILE, "too many open files")

    async def knock_there() -> ProbeResult:
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socket", fail)
            return await probe_address("name:1", endpoint)

    assert asyncio.run(knock_there()) is ProbeResult.NONE


def test_a_name_server_that_is_slow_does_not_hold_up_the_news_of_a_death(monkeypatch: pytest.MonkeyPatch) -> None:
    async def resolve(_address: str) -> list[Endpoint]:
        await asyncio.sleep(60.0)
        return []

    monkeypatch.setattr(peers, "resolve", resolve)
    assert asyncio.run(probe_address("name:1", numeric(free_address()))) is ProbeResult.REFUSED


def test_numbers_are_not_looked_up_and_become_what_zeromq_takes() -> None:
    for address, url in (("127.0.0.1:1", "tcp://127.0.0.1:1"), ("[::1]:7701", "tcp://[::1]:7701")):
        endpoint = numeric(address)
        assert endpoint is not None
        assert endpoint.url == url
        assert asyncio.run(peers.resolve(address)) == [endpoint]
    assert numeric("localhost:7701") is None
