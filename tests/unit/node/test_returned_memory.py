"""A node returns memory that is freed without a change of its data, such as the copy for a rewrite of the log."""

import asyncio
import sys
from itertools import chain, repeat
from unittest.mock import Mock, PropertyMock

import pytest

from gimmal.node import run


@pytest.mark.parametrize(
    ("data_mib", "grown_mib", "returns"),
    [
        pytest.param(0, 5, 0, id="buffers stay"),
        pytest.param(0, 450, 3, id="again and again while it is far too large"),
        pytest.param(60, 61, 0, id="as large as its data"),
        pytest.param(60, 75, 1, id="once for each growth"),
    ],
)
def test_memory_is_returned_if_a_node_is_larger_than_its_data(
    data_mib: int, grown_mib: int, returns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    process, return_free_memory, core = Mock(), Mock(), Mock()
    process.resident_bytes.side_effect = chain([45 * 2**20], repeat((45 + grown_mib) * 2**20))
    replica_manager = core.data.serving.replica_manager = Mock(snapshots_taken=0, memory=Mock(freeing={}))
    type(replica_manager.memory.footprint).size_bytes = PropertyMock(
        side_effect=[*[data_mib * 2**20] * 3, InterruptedError]
    )
    monkeypatch.setattr(run, "OwnProcess", lambda: process)
    monkeypatch.setattr(run, "return_free_memory", return_free_memory)
    monkeypatch.setattr(run, "_RETURN_AGAIN_S", 0.0)
    monkeypatch.setattr(run, "_RETURN_EVERY_S", 0.0)
    with pytest.raises(InterruptedError):
        asyncio.run(run._return_memory(core, 0.0))
    assert return_free_memory.call_count == returns


def test_deleted_tuples_keep_no_memory() -> None:
    tuples = [(None,) * length for length in range(2, 12) for _ in range(1_000)]
    before = sys.getallocatedblocks()
    tuples.clear()
    run._clear_free_lists()
    assert sys.getallocatedblocks() < before - 9_000
