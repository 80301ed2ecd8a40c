"""A header and log entries for tests of replication messages."""

from gimmal.types import Entry
from gimmal.wire import commands

HEADER = (bytes(range(16)), 300, 301, 7, "n1")
NOW_MS = 1_700_000_000_000
SET: Entry = (5, NOW_MS + 1, 44, 9, 8, (commands.SET, b"k", b"\x01", 0, 0, None))
ENTRIES: tuple[Entry, ...] = (
    (4, NOW_MS, 0, 0, 0, (commands.EXPIRE, b"k", 41)),
    (5, NOW_MS, 0, 0, 0, (commands.NOOP,)),
    SET,
    (5, NOW_MS + 1, 0, 0, 0, (commands.CLOSE_SESSION, 44, 9)),
)
