"""Writing to standard error never waits, and each line is either written or counted."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from gimmal.system.stderr import BACKLOG_BYTES_MAX, DroppingWriter


@pytest.mark.parametrize("is_blocking", [True, False])
def test_lines_that_nobody_reads_are_dropped_and_counted_in_their_place(is_blocking: bool) -> None:
    source, sink = os.pipe()
    os.set_blocking(sink, is_blocking)
    writer = DroppingWriter(sink, "dropped {}".format)
    lines = [b"%50000d\n" % number for number in range(4 * BACKLOG_BYTES_MAX // 100_000 * 2)]
    with open(source, "rb") as reader, open(sink, "wb"):
        for _ in range(2):
            for first, second in zip(lines[::2], lines[1::2], strict=True):
                writer.write(first + second)  # as a traceback: several lines, and more than the pipe holds
            written = 0
            while (line := reader.readline()) == lines[written]:
                written += 1
            assert written
            assert line == b"dropped %d\n" % (len(lines) - written)
        writer.wait_until_written(60)


def test_a_caller_that_waits_for_room_loses_nothing_to_a_slow_reader() -> None:
    source, sink = os.pipe()
    writer, line = DroppingWriter(sink, "dropped {}".format), bytes(BACKLOG_BYTES_MAX) + b"\n"
    with open(source, "rb") as reader, ThreadPoolExecutor() as pool, open(sink, "wb"):
        received = pool.submit(reader.read)
        for _ in range(3):
            writer.wait_for_room(60)
            writer.write(line)
        writer.wait_until_written(60)
    assert received.result() == 3 * line
