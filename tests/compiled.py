"""Support for running the tests on the compiled wheel: `make test COMPILED=1`.

Compiled modules call each other directly and contain the values of constants, so tests cannot replace their parts. A
test that tries this with `monkeypatch` is skipped. Tests that do it in another way, or that would leave a
client open by that, have the mark `source_only`.
"""

import sys
import tomllib
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import pytest

from gimmal.wire import codec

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


def skip_replacements(items: list[pytest.Item]) -> None:
    """Skip the tests that replace parts of compiled modules, if the package is compiled."""
    if not is_compiled():
        return
    for item in items:
        if item.get_closest_marker("source_only"):
            item.add_marker(pytest.mark.skip(_REASON))
    replace = pytest.MonkeyPatch.setattr

    def replace_or_skip(patch: pytest.MonkeyPatch, target: Any, *arguments: Any, **options: Any) -> None:
        if is_compiled(target):
            pytest.skip(_REASON)
        replace(patch, target, *arguments, **options)

    pytest.MonkeyPatch.setattr = replace_or_skip  # type: ignore[method-assign, assignment]
