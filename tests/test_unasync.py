"""The generated files are what their generator writes."""

from pathlib import Path

import pytest

from tools.unasync import SOURCES, target_of, unasync

pytestmark = pytest.mark.rules


@pytest.mark.parametrize("source", SOURCES, ids=lambda source: source.name)
def test_the_code_for_threads_is_generated_from_that_for_asyncio(source: Path) -> None:
    expected = unasync(source.read_text(encoding="utf-8"), source.name)
    assert target_of(source).read_text(encoding="utf-8") == expected, f"run tools/unasync.py; change {source} alone"


def test_async_and_await_are_removed_and_the_code_is_formatted() -> None:
    source = "class AsyncQueue:\n    async def get(\n        self,\n    ) -> int:\n        return await self.run(1)\n"
    header, _, code = unasync(source, "x.py").partition("\n")
    assert "tools/unasync.py" in header
    assert code.lstrip() == "class Queue:\n    def get(\n        self,\n    ) -> int:\n        return self.run(1)\n"
