"""Shrinks the blocks, pages and limits of the store, so that small data takes the paths of large data.

None of these constants is `Final`, so this works on the compiled package too. Shapes keep the bounds that they had
at their import, and so accept all that the smaller limits do.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pkgutil import resolve_name
from unittest import mock

BLOCKS = {
    "store.blocks.JOINED_BYTES_MAX": 9,
    "store.collection.SMALL_MEMBERS_MAX": 3,
    "store.collection_table.UNPACKED_MAX": 1,
    "store.key_state._FREED_AT_ONCE_MAX": 2,
    "store.queues.message_table.NEWEST_MAX": 3,
    "store.queues.message_table.PAGE_LENGTH": 2,
    "store.queues.ordering._BLOCK_MAX": 3,
    "store.queues.retained._BLOCK": 4,
    "store.queues.shard._FREED_TOGETHER": 2,
    "store.queues.time_index._BLOCK_MAX": 3,
    "store.sessions._SWEEP_AT_LEAST": 2,
    "store.sorted_map.BLOCK_MAX": 4,
    "store.sorted_map.CHILDREN_MAX": 4,
    "store.sorted_map.SCANS_PER_FILTER": 2,
    "store.table.cells.INLINE_BYTES_MAX": 24,
    "store.table.cells.UNUSED_BYTES_MIN": 1,
    "store.table.index.KEYS_PER_BUCKET": 2,
    "store.table.key_table.PAGE_KEYS_MAX": 4,
    "store.table.key_table.RECENT_MAX": 2,
}
"""Sizes of the representation. No reply depends on them."""

PAGES = {
    "wire.limits.COUNT_EXAMINED_MAX": 5,
    "wire.limits.LOAD_MAX": 3,
    "wire.limits.MEMBERS_MAX": 8,
    "wire.limits.PAGE_BYTES_MAX": 100,
    "wire.limits.PREFIX_DELETED_MAX": 2,
    "wire.limits.SCAN_EXAMINED_MAX": 4,
}
"""How much one command reads or loads. A client gets the rest with further ones."""

LIMITS = {
    "store.changes.CHECKSUMS_BYTES_MAX": 16,
    "store.queues.finished.BLOCKS_MAX": 2,
    "store.queues.group.FINISHED_MAX": 3,
    "wire.limits.DELIVERIES_MAX": 4,
    "wire.limits.FAILURES_MAX": 2,
    "wire.limits.GRANT_BYTES_MAX": 40,
    "wire.limits.GROUPS_MAX": 3,
    "wire.limits.GROUP_WORK_MAX": 12,
    "wire.limits.POPPED_BYTES_MAX": 60,
    "wire.limits.REMOVAL_WORK_MAX": 6,
    "wire.limits.REPLAYED_MAX": 3,
    "wire.limits.SCHEDULES_MAX": 2,
    "wire.limits.SEARCHED_BYTES_MAX": 1_000,
    "wire.limits.SESSIONS_MAX": 3,
    "wire.limits.SESSION_REPLIES_MAX": 6,
    "wire.limits.SESSION_REPLY_BYTES_MAX": 100,
    "wire.limits.SMALL_STEPS_MAX": 6,
    "wire.limits.TRANSACTION_BYTES_MAX": 24_000,
    "wire.limits.TRIMMED_MAX": 3,
}
"""Limits that decide the result of an entry."""

WEIGHTS = {"store.lists._LAST_REACH": 2, "store.lists._REACH": 4, "store.members.MEMBERS_PER_WORK": 16}
"""Other sizes on which a result depends."""


@contextmanager
def shrunk(sizes: Mapping[str, int]) -> Iterator[None]:
    with ExitStack() as stack:
        for path, size in sizes.items():
            module, _, name = path.rpartition(".")
            stack.enter_context(mock.patch.object(resolve_name(f"gimmal.{module}"), name, size))
        yield
