"""The names that `gimmal` exports."""

import ast
import inspect
import subprocess
import sys

import pytest

import gimmal
from gimmal import errors

EXPORTED = vars(gimmal)["__all__"]  # hidden from type checkers
ERRORS = sorted(
    name for name, member in vars(errors).items() if inspect.isclass(member) and issubclass(member, Exception)
)


def test_gimmal_exports_every_error() -> None:
    assert "GimmalError" in ERRORS
    for name in ERRORS:
        assert name in EXPORTED
        assert getattr(gimmal, name) is getattr(errors, name)


def test_every_exported_name_exists() -> None:
    assert len(set(EXPORTED)) == len(EXPORTED)
    for name in EXPORTED:
        assert getattr(gimmal, name) is not None
    with pytest.raises(AttributeError, match="module 'gimmal' has no attribute 'Nothing'"):
        gimmal.Nothing  # type: ignore[attr-defined] # noqa: B018


@pytest.mark.slow
def test_dir_lists_all_names_for_notebooks_and_shells() -> None:
    program = "import gimmal; print(*dir(gimmal))"
    names = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert [name for name in names if not name.startswith("_")] == sorted(
        name for name in EXPORTED if not name.startswith("_")
    )
    assert "__version__" in names


@pytest.mark.slow
def test_import_gimmal_and_its_errors_loads_neither_the_client_nor_zeromq() -> None:
    program = "import sys; from gimmal import GimmalError; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert {name for name in loaded if name.startswith("gimmal.")} == {
        "gimmal.errors",
        "gimmal.started",
        "gimmal.version",
    }
    assert "zmq" not in loaded


def test_type_checkers_see_the_names_that_are_exported() -> None:
    imported = {
        alias.asname: node.module
        for node in ast.walk(ast.parse(inspect.getsource(gimmal)))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.asname
    }
    assert imported.pop("errors") == "gimmal"
    assert imported | dict.fromkeys(ERRORS, "gimmal.errors") == gimmal._MODULE_BY_NAME
