"""A node returns memory that is freed later than its data, such as the copy for a rewrite of the log."""

import asyncio
from unittest.mock import Mock, PropertyMock

import pytest

from gimmal.node import run


@pytest.mark.parametrize(("resident_mib", "returns"), [(50, 0), (500, 3)])
def test_memory_is_returned_while_an_empty_node_is_large(
    resident_mib: int, returns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    process, return_free_memory, core = Mock(), Mock(), Mock()
    process.resident_bytes.side_effect = [45 * 2**20, *[resident_mib * 2**20] * 3]
    replica_manager = core.data.serving.replica_manager = Mock(snapshots_taken=0, freeing={})
    type(replica_manager.footprint).size_bytes = PropertyMock(side_effect=[0, 0, 0, InterruptedError])
    monkeypatch.setattr(run, "OwnProcess", lambda: process)
    monkeypatch.setattr(run, "return_free_memory", return_free_memory)
    monkeypatch.setattr(run, "_RETURN_AGAIN_S", 0.0)
    with pytest.raises(InterruptedError):
        asyncio.run(run._return_memory(core, 0.0))
    assert return_free_memory.call_count == returns
