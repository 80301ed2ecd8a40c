"""The table of shared records gives the present record of a key or none, whatever happens to its memory."""

import ctypes
import math
import mmap
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

import pytest

from gimmal.client.local.sharing import find_records, memory_names, offering_records
from gimmal.system import shared_memory
from gimmal.system.shared_records import (
    ENTRIES_AT,
    HITS_BYTES,
    SMALL_RECORD_BYTES_MAX,
    TABLE_BYTES,
    RecordReader,
    RecordWriter,
)
from gimmal.wire.limits import VALUE_BYTES_MAX

needs_memfd = pytest.mark.skipif(not shared_memory.CAN_SHARE_MEMORY, reason="this system shares no memory")


class Memory(mmap.mmap):
    """Before each copy of an entry, it runs the next of `interruptions`, as a writer in another process might."""

    interruptions: Iterator[Callable[[], object]] = iter(())

    def __getitem__(self, place: Any) -> Any:
        next(self.interruptions, lambda: None)()
        return super().__getitem__(place)


def new_table() -> tuple[Memory, RecordWriter, RecordReader]:
    memory, hits = Memory(-1, TABLE_BYTES), mmap.mmap(-1, HITS_BYTES)
    return memory, RecordWriter(memory, hits), RecordReader(memory, hits)


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_reader_finds_the_present_record_or_none(is_damaged: bool) -> None:
    (memory, writer, reader), rng, present = new_table(), Random(1), dict[bytes, bytes]()
    keys = [b"plumless", b"buckeroo", *(b"%d" % number for number in range(20))]  # the first two have one hash
    for number in range(1_000):  # they fill the memory twice
        key = rng.choice(keys)
        if rng.random() < 0.2:
            writer.drop(key)
            present.pop(key, None)
        else:
            present[key] = (b"%d" % number).ljust(rng.choice([0, 10, 100, 1_000, SMALL_RECORD_BYTES_MAX, 200_000]))
            writer.add(key, present[key], math.inf)
            assert reader.find(key, 0.0) == present[key] or (len(present[key]) == 200_000 and not shares_large())
        if is_damaged:
            at = rng.randrange(rng.choice([ENTRIES_AT, TABLE_BYTES - 4_096]))
            memory[at : at + 4_096] = rng.choice([rng.randbytes(4_096), bytes(4_096), b"\xff" * 4_096])
        for key in rng.sample(keys, 3):
            assert reader.find(key, 0.0) in (None, present.get(key))
        assert set(writer.take_hits()) <= set(keys)


def shares_large():
    try:
        mmap.mmap(-1, 4_096).madvise(23)
    except OSError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.skipif(not shares_large(), reason="this system cannot allocate shared memory on demand")
def test_the_largest_records_displace_only_each_other():
    _, writer, reader = new_table()
    writer.add(b"small", b"record", math.inf)
    records = {b"%d" % number: bytes([number]) * (VALUE_BYTES_MAX + 8) for number in range(3)}
    for key, record in records.items():
        writer.add(key, record, math.inf)
    assert [reader.find(key, 0.0) for key in (b"small", *records)] == [b"record", None, None, records[b"2"]]
    writer.clear()
    assert reader.find(b"2", 0.0) is None


def test_an_entry_that_is_overwritten_during_its_read_is_not_used() -> None:
    memory, writer, reader = new_table()
    writer.add(b"key", b"short", math.inf)

    def overwrite() -> None:
        writer.clear()
        writer.add(b"key", b"a longer record", math.inf)

    memory.interruptions = iter([overwrite])
    assert reader.find(b"key", 0.0) is None


def test_several_keys_are_of_one_moment() -> None:
    memory, writer, reader = new_table()
    keys = b"first", b"unchanged", b"last"
    for key in keys:
        writer.add(key, b"old", math.inf)

    def write() -> None:
        writer.add(b"first", b"new", math.inf)
        writer.add(b"last", b"new", math.inf)

    memory.interruptions = iter([lambda: None, lambda: None, write])
    assert reader.find_all(keys, 0.0) is None
    assert reader.find_all(keys, 0.0) == [b"new", b"old", b"new"]


@needs_memfd
def test_a_table_serves_one_store_and_cluster_while_its_node_runs_and_has_a_lease() -> None:
    with offering_records("leased") as writer:
        with pytest.raises(FileNotFoundError):
            find_records("another store", os.getpid())
        reader = find_records("leased", os.getpid())
        assert writer is not None
        assert reader is not None
        writer.set_lease(b"cluster", 2.0)
        assert reader.is_usable(b"cluster", 1.0)
        assert not reader.is_usable(b"cluster", 2.0)
        assert not reader.is_usable(b"another cluster", 1.0)
    assert not reader.is_usable(b"cluster", 1.0)


@needs_memfd
def test_nobody_can_cut_the_memory_or_write_to_the_table() -> None:
    with offering_records("sealed"):
        table, hits = memory_names("sealed")
        for name in (table, hits):
            with pytest.raises(PermissionError):
                os.truncate(shared_memory.path_of(os.getpid(), name), 0)
        with pytest.raises(PermissionError):
            shared_memory.attach(os.getpid(), table, TABLE_BYTES, writes=True)


@needs_memfd
def test_a_node_that_gets_no_memory_shares_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError("no space left")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with offering_records("full") as writer:
        assert writer is None


@needs_memfd
def test_a_node_shares_nothing_if_the_kernel_would_not_report_its_death() -> None:
    def shares() -> bool:
        with offering_records("emulated") as writer:
            return writer is not None

    set_robust_list, head_bytes = 273, 24
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(shares).result()
        assert thread.submit(ctypes.CDLL(None).syscall, set_robust_list, None, head_bytes).result() == 0
        assert not thread.submit(shares).result()
