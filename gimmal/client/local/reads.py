"""The fast read path of `gimmal.open`: the client reads keys from shared memory, without a request to the node."""

from typing import Any

from gimmal.client.core.calls import Call
from gimmal.cluster.table import Table
from gimmal.compilation import mypyc_attr
from gimmal.store.keys import GET, GET_MANY
from gimmal.system.calls import CLOCK_WITH_SLEEP
from gimmal.system.posix import time
from gimmal.system.shared_records import RecordReader


@mypyc_attr(native_class=False)
class LocalReads:
    """The shared records of the present node, if it has any.

    Another thread replaces `records` after a restart, so this is an ordinary Python class also in the wheel. A native
    class frees the old value of an attribute before it stores the new one, and readers run while memory is unmapped.
    """

    def __init__(self) -> None:
        self.records: RecordReader | None = None

    def answer(self, call: Call[Any], table: Table | None) -> bool:
        """Complete a call if the shared records have all its results, and return whether they do."""
        records = self.records
        if records is None or table is None or not call.is_plain_read:
            return False
        now_s = time.clock_gettime(CLOCK_WITH_SLEEP)
        if not records.is_usable(table.cluster, now_s):
            return False
        results: list[Any] = []
        for _, command in call.parts:
            if command[0] == GET:
                _code, key = command
                record = records.find(key, now_s)
                if record is None:
                    return False
                results.append(record or None)
            elif command[0] == GET_MANY:
                _code, keys = command
                found = records.find_all(keys, now_s)
                if found is None:
                    return False
                results.append(tuple([one or None for one in found]))
            else:
                return False
        call.complete(results)
        return True
