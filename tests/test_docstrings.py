"""Runs each `python` block in a docstring of the package.

A block runs alone, on an empty cluster. It is given `gimmal`, `seeds` and `db`: an `AsyncClient` if the block awaits
something outside a function, else a `Client`.
"""

import ast
import asyncio
import dataclasses
import inspect
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

import gimmal
from gimmal.testing import LocalCluster
from tests import doc_pages

pytestmark = [pytest.mark.processes, pytest.mark.quick]

Documented = ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


def examples() -> Iterator[Any]:
    """Yield the file and the text of each example. Empty lines keep its line numbers for tracebacks."""
    for path in sorted((doc_pages.ROOT / "gimmal").rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(source if "```python" in source else "")):
            if not isinstance(node, Documented):
                continue
            for block in doc_pages.blocks_of(ast.get_docstring(node, clean=False) or ""):
                if block.tag == "python":
                    yield pytest.param(
                        path,
                        "\n" * (node.body[0].lineno + block.line - 2) + block.text,
                        id=f"{path.parent.name}/{path.stem}:{getattr(node, 'name', '')}",
                        marks=[pytest.mark.slow] if "LocalCluster(" in block.text or ".open" in block.text else [],
                    )


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, partitions=16, network_faults=False) as started:
        yield started


@pytest.fixture
def seeds(cluster: LocalCluster) -> Iterator[str]:
    yield cluster.seeds
    with cluster.connect() as db:
        db.delete_prefix("")
        for queue in db.queues():
            db.queue(queue.name).delete()


async def run_awaiting(code: CodeType, names: dict[str, Any]) -> None:
    async with gimmal.connect_async(names["seeds"]) as db:
        await eval(code, {**names, "db": db})


@pytest.mark.parametrize(("path", "text"), list(examples()))
def test_an_example_runs(path: Path, text: str, seeds: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    code = compile(text, path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    names = {"__name__": "example", "gimmal": gimmal, "seeds": seeds}
    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(run_awaiting(code, names))
    else:
        with gimmal.connect(seeds) as db:
            exec(code, {**names, "db": db})


def test_each_public_class_has_an_example() -> None:
    """Errors and plain data need none."""
    classes = [
        value
        for package in (gimmal, gimmal.testing)
        for name in vars(package)["__all__"]
        if inspect.isclass(value := getattr(package, name))
        and not (issubclass(value, BaseException | Enum | tuple | dict) or dataclasses.is_dataclass(value))
    ]
    assert [value.__name__ for value in classes if "```python" not in (value.__doc__ or "")] == []
