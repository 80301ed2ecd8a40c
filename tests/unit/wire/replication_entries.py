"""A header and log entries for tests of replication messages."""

from gimmal.store import keys as kv
from gimmal.store.numbers import NOOP
from gimmal.store.sessions import CLOSE_SESSION
from gimmal.types import Entry

HEADER = (bytes(range(16)), 300, 301, 7, "n1")
NOW_MS = 1_700_000_000_000
SET: Entry = (5, NOW_MS + 1, 44, 9, 8, (kv.SET, b"k", b"\x01", 0, 0, None))
ENTRIES: tuple[Entry, ...] = (
    (4, NOW_MS, 0, 0, 0, (kv.EXPIRE, b"k", 41)),
    (5, NOW_MS, 0, 0, 0, (NOOP,)),
    SET,
    (5, NOW_MS + 1, 0, 0, 0, (CLOSE_SESSION, 44, 9)),
)
