"""A local store has fast reads on a Python that hides `memfd_create`, and on a system that shares no memory."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import gimmal
from gimmal.client.low_level import AsyncLowLevelClient, LowLevelClient
from gimmal.security.tls import HAS_PSK
from gimmal.system.shared_memory import CAN_SHARE_MEMORY
from tests.integration.sandboxes import take_away
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="memfd_create is a call of Linux")]

PROGRAM = """
import os, sys, gimmal

assert not hasattr(os, "memfd_create")
with gimmal.open(sys.argv[1], timeout=60) as db:
    assert db._store.reads.records is not None
"""


@pytest.mark.skipif(not CAN_SHARE_MEMORY, reason="this system shares no memory")
def test_memory_is_shared_although_python_hides_the_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    take_away(monkeypatch, "memfd_create", "hidden")
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], check=True)


def test_without_shared_memory_reads_are_direct_if_python_can(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_until_direct() -> None:
        async with asyncio.timeout(PATIENCE_S), gimmal.open_async(tmp_path, timeout=PATIENCE_S) as other:
            while not AsyncLowLevelClient(other).direct_reads.answered:
                assert await other.get("key") == 1

    take_away(monkeypatch, "memfd_create", "refused")
    with gimmal.open(tmp_path, timeout=PATIENCE_S) as db:
        db.set("key", 1)
        assert db.get("key") == 1
        if HAS_PSK:
            wait_until(lambda: db.get("key") == 1 and LowLevelClient(db).direct_reads.answered, "a read is direct")
            asyncio.run(read_until_direct())
    assert ("cannot share memory" in (tmp_path / "node.log").read_text()) is CAN_SHARE_MEMORY
