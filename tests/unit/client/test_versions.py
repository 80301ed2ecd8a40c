"""Clients and nodes of different protocol versions: the errors name both versions and a solution."""

import random
from collections import deque

import pytest

from gimmal.cli import main
from gimmal.client.net.diagnosis import Diagnosis, no_table
from gimmal.client.net.transport import Transport
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.types import Instant
from gimmal.wire.codec import VERSION, UnsupportedVersion, decode, encode
from gimmal.wire.messages import ErrorCode, ErrorReply, FetchTable

START = Instant(100.0, 1_000_000)
NODE = "127.0.0.1:1"


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
def test_a_node_refuses_a_client_of_another_version_and_logs_both_versions(version: int) -> None:
    plane = DataPlane("n1", MemoryLimits(), random.Random(1), START)
    with pytest.raises(UnsupportedVersion) as caught:
        decode(bytes([version]) + encode(FetchTable(b"", 0, 0, 0))[1:])
    plane.reject(b"peer", caught.value, START)
    ((_, sent),) = plane.drain()
    reply = decode(encode(sent))
    assert isinstance(reply, ErrorReply)
    both = f"unsupported protocol version {version}: this process supports version {VERSION}"
    assert both in reply.text
    ((_, line),) = plane.log_lines()
    assert both in line


def test_the_status_of_a_node_with_another_version_names_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def ask(address: str, timeout: float) -> None:
        raise UnsupportedVersion(VERSION - 1)

    monkeypatch.setattr("gimmal.admin.requests.ask_status", ask)
    assert main(["status", "--seeds", NODE]) == 1
    assert f"{NODE}: unsupported protocol version {VERSION - 1}" in capsys.readouterr().out


def test_the_error_of_a_client_names_the_version_of_the_nodes() -> None:
    transport = Transport([NODE], None)
    problem = encode(ErrorReply(b"", 0, 0, 0, int(ErrorCode.MALFORMED), "unsupported protocol version"))
    transport._received_frames_by_address = {NODE: deque([bytes([VERSION - 1]) + problem[1:]])}
    assert transport._process_received_frames(NODE) == []
    text = str(no_table(transport.core, (NODE,), 5, Diagnosis()))
    assert f"{NODE}: unsupported protocol version {VERSION - 1}: this process supports version {VERSION}" in text
    transport.close()
