"""Support for running the tests on the compiled wheel: `make test COMPILED=1`.

Compiled modules call each other directly and contain the values of `Final` constants, so tests cannot replace these. A
test that tries this with `monkeypatch` is skipped, and `tests.changes` raises an error. Tests that do it without
`monkeypatch`, or that would leave a client open by a skip, have the mark `source_only`. Compiled code reads a constant
without `Final` at run time, so tests can patch it.

A test that CI runs only on the wheel fails without the mark: nothing else makes CI run it on the source.
"""

import re
import sys
import tomllib
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import pytest

from gimmal.wire import codec
from tests.tiers import stages_of

ROOT: Final = Path(__file__).resolve().parent.parent
_REASON: Final = "it replaces a part of a compiled module"


def listed_modules() -> list[str]:
    """Return the names of the modules that the wheel has in compiled form."""
    targets = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["hatch"]["build"]["targets"]
    modules = targets["wheel"]["hooks"]["custom"]["modules"]
    return [f"{package}.{name}" for package, names in modules.items() for name in names]


def is_compiled(target: object = codec) -> bool:
    """Return whether a module of gimmal, a class or the class of an object is compiled."""
    if not isinstance(target, ModuleType):
        target = sys.modules.get((target if isinstance(target, type) else type(target)).__module__)
    name, file = getattr(target, "__name__", ""), getattr(target, "__file__", None) or ""
    return name.startswith("gimmal.") and file.endswith(tuple(EXTENSION_SUFFIXES))


def is_patchable(target: object, name: str, value: object = None, *_: object) -> bool:
    """Return whether a patch sets a constant without `Final` to a value of its type, which compiled code enforces."""
    if not isinstance(target, ModuleType) or not name.isupper() or type(value) is not type(vars(target).get(name)):
        return False
    return _is_declared_without_final(target, name)


@cache  # the simulators ask for each schedule
def _is_declared_without_final(module: ModuleType, name: str) -> bool:
    source = (ROOT / f"{module.__name__.replace('.', '/')}.py").read_text("utf-8")
    return re.search(rf"^{name} = ", source, re.MULTILINE) is not None


def skip_replacements(item: pytest.Item, patches: pytest.MonkeyPatch) -> None:
    """Skip a test as soon as it replaces a part of a compiled module."""
    replace = pytest.MonkeyPatch.setattr

    def replace_or_skip(patch: pytest.MonkeyPatch, target: Any, *arguments: Any, **options: Any) -> None:
        if is_compiled(target) and not is_patchable(target, *arguments):
            patch.undo()  # an object that patches in its constructor is not torn down
            marks = {mark.name for mark in item.iter_markers()}
            if "processes" in marks or all(stage.is_compiled for stage in stages_of(marks)):
                pytest.fail(f"mark this test as source_only: {_REASON}")
            pytest.skip(_REASON)
        replace(patch, target, *arguments, **options)

    if item.get_closest_marker("source_only"):
        item.add_marker(pytest.mark.skip(_REASON))
    patches.setattr(pytest.MonkeyPatch, "setattr", replace_or_skip)
