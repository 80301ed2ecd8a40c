"""The compiled modules behave as their source does."""

import ast
import gc
import importlib
import os
import subprocess
import sys
import weakref

import pytest

from gimmal import errors
from gimmal.client.local.reads import LocalReads
from gimmal.replication import replica
from gimmal.replication.log import Log
from gimmal.system.shared_records import ENTRIES_AT, HITS_BYTES, RecordReader
from tests.changes import NeedsSourceError, changed
from tests.compiled import ROOT, is_compiled, listed_modules
from tests.harness.cluster.serial_cluster import SerialClient, SerialCluster

pytestmark = pytest.mark.also_compiled

SOURCE = {"PYTHONPATH": str(ROOT)}

needs_wheel = pytest.mark.skipif(not is_compiled(), reason="it needs the compiled wheel: make test COMPILED=1")


def unsafe_constructs(source: str) -> list[str]:
    """Return the constructs that mypyc compiles without a warning, but with another meaning."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.BinOp) and {"bool", "int"} <= set(ast.unparse(node).split(" | ")):
            found.append(f"line {node.lineno}: `bool | int` turns True into 1; use `object`")
        elif isinstance(node, ast.IfExp) and {"True", "False"} & {ast.unparse(node.body), ast.unparse(node.orelse)}:
            found.append(f"line {node.lineno}: an expression with a number turns True into 1; use a statement")
        elif isinstance(node, ast.ClassDef) and _is_native_exception(node):
            found.append(f"line {node.lineno}: a native exception corrupts memory; use `native_class=False`")
        elif isinstance(node, ast.AsyncFunctionDef):
            found.append(f"line {node.lineno}: an error in a coroutine causes a DeprecationWarning from Python 3.12 on")
        elif isinstance(node, ast.FunctionDef) and _reuses_the_name_of_an_error(node):
            found.append(f"line {node.lineno}: the name in `except ... as` keeps its first type; use one for each type")
        elif isinstance(node, ast.FunctionDef) and _has_inner_generator(node):
            found.append(f"line {node.lineno}: an inner generator fails if it is asked again after its end")
    return found


def _has_inner_generator(function: ast.FunctionDef) -> bool:
    inner = [node for node in ast.walk(function) if isinstance(node, ast.FunctionDef) and node is not function]
    return any(isinstance(node, ast.Yield | ast.YieldFrom) for one in inner for node in ast.walk(one))


def _reuses_the_name_of_an_error(function: ast.FunctionDef) -> bool:
    handlers = [node for node in ast.walk(function) if isinstance(node, ast.ExceptHandler)]
    bound = {(handler.name, ast.unparse(handler.type)) for handler in handlers if handler.name and handler.type}
    return len(bound) > len(dict(bound))


def _is_native_exception(node: ast.ClassDef) -> bool:
    is_exception = any(ast.unparse(base).endswith("Error") or ast.unparse(base) in vars(errors) for base in node.bases)
    return is_exception and "mypyc_attr(native_class=False)" not in map(ast.unparse, node.decorator_list)


@pytest.mark.parametrize(
    "source",
    [
        "x: int | None | bool",
        "x = n if n else True",
        "class Late(NoRoute): ...",
        "async def f(): ...",
        "def f():\n def g(): yield",
        "def f():\n try: ...\n except KeyError as error: ...\n except LookupError as error: ...",
    ],
)
def test_an_unsafe_construct_is_found(source: str) -> None:
    assert unsafe_constructs(source)


def test_compiled_modules_have_no_unsafe_constructs() -> None:
    sources = {name: (ROOT / f"{name.replace('.', '/')}.py").read_text("utf-8") for name in listed_modules()}
    assert [f"{name}, {text}" for name, source in sources.items() for text in unsafe_constructs(source)] == []


def test_no_reader_finds_shared_records_that_are_being_freed() -> None:
    """The destructor stands for a thread that runs while the memory is unmapped. Only the wheel can fail here."""
    reads, found = LocalReads(), []

    class Memory(bytearray):
        def __del__(self) -> None:
            found.append(reads.records is not None)

    reads.records = RecordReader(Memory(ENTRIES_AT), bytearray(HITS_BYTES))
    reads.records = None
    assert found == [False]


def test_what_threads_of_a_client_read_without_a_lock_is_plain_data() -> None:
    """No other thread can run while such data is freed: see `docs/contributing/style.md#threads`."""
    db = SerialClient(SerialCluster())
    db.set("key", 1)
    db.get("key", max_age=1)
    core, seen = db._core, set()
    left = [core.table, core.cluster_check, core.problem_by_address, core._routes, core.read_cache._young_generation]
    while left:
        one = left.pop()
        if id(one) not in seen and not isinstance(one, type):
            seen.add(id(one))
            assert type(one).__module__.partition(".")[0] in ("builtins", "gimmal"), one
            assert not any([hasattr(one, "__del__"), callable(one), weakref.getweakrefcount(one)]), one
            left += gc.get_referents(one)


def test_the_tests_use_the_wheel_if_it_is_on_the_path() -> None:
    is_on_path = "build/compiled" in os.environ.get("PYTHONPATH", "")
    assert {is_compiled(importlib.import_module(name)) for name in listed_modules()} == {is_on_path}


@needs_wheel
@pytest.mark.parametrize(("owner", "name"), [(Log, "compact"), (replica, "NUMBERS_PER_EPOCH")])
def test_a_replacement_that_compiled_code_would_ignore_is_refused(owner: object, name: str) -> None:
    with pytest.raises(NeedsSourceError, match=name), changed(((owner, name, lambda original: original),)):
        pass


@needs_wheel
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("simulator", "seeds"), [("tests.sim.replication", 50), ("tests.sim.cluster.leases", 3)])
def test_a_smaller_simulator_has_the_same_results_as_with_the_source(simulator: str, seeds: int) -> None:
    script = f"""
from {simulator}.runner import SCHEDULES
for seed in range({seeds}):
    violation, trace = SCHEDULES.replay(seed)
    print(seed, trace.digest, violation)
"""
    compiled, source = (
        subprocess.check_output([sys.executable, "-c", script], env=os.environ | environment, text=True)
        for environment in ({}, SOURCE)
    )
    assert compiled == source


@needs_wheel
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(1, 5))
def test_a_schedule_has_the_same_trace_as_with_the_source(seed: int) -> None:
    """Each form runs in a new process, so that only the form differs, and not what earlier tests have left behind."""

    def last_line(environment: dict[str, str]) -> str:
        command = [sys.executable, "-m", "tests.sim", "--seed", str(seed)]
        return subprocess.check_output(command, env=os.environ | environment, text=True).splitlines()[-1]

    compiled = last_line({})
    assert compiled.startswith("trace ")
    assert compiled == last_line(SOURCE), f"compare the output of make sim SEED={seed} ARGS=--trace"
