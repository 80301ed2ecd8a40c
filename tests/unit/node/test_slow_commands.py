"""What a node measures for operators: its worst command, and its waits for a core."""

from gimmal.node.clients import Caller
from gimmal.node.cpu_wait import CpuWait
from gimmal.node.slow_commands import LARGE_BYTES, SLOW_S, SlowCommands
from gimmal.store.keys import set_command
from gimmal.store.lists import PUSH, push_command
from gimmal.store.missing_ttl import TTL_VARIANTS


def written(log, key, size_bytes, took_s):
    log.on_written(Caller(b"\1", 0.0, arrived_at_s=-took_s), set_command(key, bytes(size_bytes)), True)


def test_a_line_names_the_largest_command_before_the_slowest_and_is_rare():
    log = SlowCommands()
    written(log, b"quick", 10, SLOW_S / 2)
    assert log.take_line(0.0) == ""
    for key, size_bytes, took_s in ((b"victim", 10, 0.9), (b"culprit", 500_000, 0.2), (b"later", 10, 0.8)):
        written(log, key, size_bytes, took_s)
    assert log.take_line(1.0) == (
        "slow command: set 'culprit' took 200 ms, request 500,007 bytes, reply 0 bytes, client 01 (the worst of 3)"
    )
    written(log, b"session:0123456789abcdef\n", 10, 0.3)
    assert log.take_line(2.0) == ""
    assert log.take_line(11.0).startswith("slow command: set 'session:0123...' took 300 ms")


def test_a_large_write_is_logged_although_it_is_quick():
    log = SlowCommands()
    log.on_large_request(0.0)
    written(log, b"small", 10, 0.0)
    written(log, b"large", LARGE_BYTES, 0.0)
    assert log.take_line(0.0).startswith("large command: set 'large'")


def test_a_push_is_named_as_its_client_has_sent_it():
    log, (_, *arguments) = SlowCommands(), push_command(b"k", [b"1"], is_right=True)
    log.on_written(Caller(b"\1", 0.0, arrived_at_s=-1.0), (TTL_VARIANTS[PUSH], *arguments), 1)
    assert log.take_line(0.0).startswith("slow command: push items 'k'")


def test_waits_for_a_core_are_those_of_the_last_seconds():
    waits = CpuWait()
    for second in range(30):
        waits.add(second, 0.6 * max(0, second - 15), 20 * second)
    assert waits.status() == {"cpu_wait_percent": 60, "cpu_wait_us": 30_000}
