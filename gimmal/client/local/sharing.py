"""Lets the clients of `gimmal.open` find and map the shared memory of their node. No file is written for this."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from gimmal.system import shared_memory
from gimmal.system.shared_records import FORMAT, HITS_BYTES, LARGE_AT, TABLE_BYTES, RecordReader, RecordWriter


def memory_names(store_id: str) -> tuple[str, str]:
    """Return the names of the table and of its hits.

    They name the store, because in another container the process id of its node may belong to that of another store.
    """
    return f"gimmal-records-{FORMAT}-{store_id}", f"gimmal-hits-{FORMAT}-{store_id}"


@contextmanager
def offering_records(store_id: str) -> Iterator[RecordWriter | None]:
    """Share a table until the end of the block or of this thread. Yield None if the system does not allow that."""
    table_name, hits_name = memory_names(store_id)
    with ExitStack() as stack:
        records = None
        try:
            if shared_memory.CAN_SHARE_MEMORY:
                memory = shared_memory.create(table_name, TABLE_BYTES, reserve_bytes=TABLE_BYTES - LARGE_AT)
                hits = shared_memory.create(hits_name, HITS_BYTES, others_may_write=True)
                stack.enter_context(shared_memory.owning(memory))
                records = RecordWriter(memory, hits)
        except (OSError, ImportError) as error:  # Python may have been built without ctypes
            logging.getLogger("gimmal.node").warning("cannot share memory, so each read goes to the node: %s", error)
        yield records


def find_records(store_id: str, node_pid: int) -> RecordReader | None:
    """Return the table of a node; None if this system has none. Raises OSError if that node offers none."""
    if not shared_memory.CAN_SHARE_MEMORY:
        return None
    table_name, hits_name = memory_names(store_id)
    memory = shared_memory.attach(node_pid, table_name, TABLE_BYTES)
    return RecordReader(memory, shared_memory.attach(node_pid, hits_name, HITS_BYTES, writes=True))
