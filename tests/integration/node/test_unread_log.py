"""A node whose standard error nobody reads: a pipe, as under Docker, or a socket, as under systemd."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

import gimmal
from gimmal.system.stderr import BACKLOG_BYTES_MAX
from tests.integration.node.test_node_process import free_addresses
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.slow


@contextmanager
def with_full_stderr(ends: tuple[int, ...], *arguments: str) -> Iterator["subprocess.Popen[bytes]"]:
    """Run Python with the second of two connected descriptors as its standard error, which is full of empty lines."""
    _, sink = ends
    os.set_blocking(sink, False)
    with suppress(BlockingIOError):
        while True:
            os.write(sink, b"\n" * 1024)
    os.set_blocking(sink, True)
    with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, stderr=sink) as process:
        try:
            yield process
            assert os.get_blocking(sink), "other processes share this flag"
        finally:
            process.kill()
            for end in ends:
                os.close(end)


def node(client: str, peer: str, pubsub: str) -> list[str]:
    return ["-m", "gimmal", "node", "--storage=memory", f"--client={client}", f"--peer={peer}", f"--pubsub={pubsub}"]


def test_a_node_serves_and_exits_on_sigterm_and_one_that_fails_exits_too() -> None:
    client, *others = free_addresses(3)
    with with_full_stderr(os.pipe(), *node(client, *others)) as first:
        with gimmal.connect(client, timeout=60) as db:
            assert db.incr("count") == 1
        ends = tuple(end.detach() for end in socket.socketpair())
        with with_full_stderr(ends, *node(client, *others)) as on_taken_ports:
            assert on_taken_ports.wait(PATIENCE_S) > 0
        first.terminate()
        assert first.wait(PATIENCE_S) == 0


def test_the_log_says_how_many_lines_were_dropped_whatever_its_level() -> None:
    program = f"""
import logging, signal
from gimmal.system.systemd import log_to_stderr
log_to_stderr("ERROR")
for _ in range(8):
    logging.error("." * {BACKLOG_BYTES_MAX})
print(flush=True)
signal.pause()
"""
    source, _ = ends = os.pipe()
    with with_full_stderr(ends, "-c", program) as process, open(source, closefd=False) as log:
        assert process.stdout is not None
        process.stdout.readline()
        lines = filter(str.strip, log)
        assert "ERROR" in next(lines)
        assert "WARNING gimmal: log lines dropped: 7," in next(lines)
