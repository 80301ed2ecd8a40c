"""The log of failed handshakes has a limit, and names no wrong address."""

import pytest
import zmq

from gimmal.node.net.handshake_log import HandshakeLog


def refuse(log: HandshakeLog, host: str, now_s: float, *, is_late: bool = False) -> None:
    log.on_accepted(7, host)
    if not is_late:
        log.confirm()
    log.on_failure(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH)
    log.on_closed(7, now_s)


def test_an_address_is_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    log = HandshakeLog("nodes")
    for second in range(100):
        refuse(log, "10.0.0.9", second)
    log.on_closed(8, 100.0)
    assert caplog.messages == ["connection refused: 10.0.0.9, no credentials, domain nodes"] * 2


def test_many_addresses_do_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    log = HandshakeLog("nodes")
    for number in range(1_000):
        refuse(log, f"fd00::{number}", 0.0)
    assert len(caplog.messages) == 256


def test_the_address_of_a_later_connection_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    refuse(HandshakeLog("nodes"), "10.0.0.9", 0.0, is_late=True)
    assert caplog.messages == ["connection refused: unknown address, no credentials, domain nodes"]


def test_a_probe_of_the_port_is_logged_only_for_debugging(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "gimmal.node")
    log = HandshakeLog("clients")
    log.on_failure(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, 0)
    log.on_closed(7, 0.0)
    assert [record.levelname for record in caplog.records] == ["DEBUG"]
