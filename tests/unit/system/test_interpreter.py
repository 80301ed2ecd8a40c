"""The environment of the processes that gimmal starts."""

import io
import os
import site
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import gimmal
from gimmal.system.interpreter import start_module


@pytest.mark.parametrize("is_installed", [False, True])
def test_installed_packages_do_not_precede_the_standard_library(
    *, is_installed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, environment = str(Path(gimmal.__file__).parent.parent), dict[str, str]()
    monkeypatch.setenv("PYTHONPATH", "/own")
    monkeypatch.setattr(site, "getsitepackages", lambda: [root] if is_installed else [])
    monkeypatch.setattr(sys, "path", ["", "/script", "/python/lib-dynload", "/pex/msgpack", root])
    monkeypatch.setattr(subprocess, "Popen", lambda _, **options: environment.update(options["env"]))
    start_module(["gimmal"], io.BytesIO())
    others = ["/own", sysconfig.get_path("stdlib"), "/python/lib-dynload", "/script", "/pex/msgpack"]
    assert environment["PYTHONPATH"].split(os.pathsep) == ([*others, root] if is_installed else [root, *others])


@pytest.mark.slow
def test_a_module_is_found_on_the_path_of_the_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "only_here.py").write_text("import secrets; print(secrets.token_hex(0) + 'found')")
    (tmp_path / "secrets.py").write_text("raise SystemExit('the standard library was replaced')")
    monkeypatch.syspath_prepend(tmp_path)
    with (tmp_path / "output").open("wb") as output:
        start_module(["only_here"], output).wait()
    assert (tmp_path / "output").read_text() == "found\n"


def test_a_frozen_program_learns_that_it_has_no_interpreter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sysconfig.get_paths()  # reads its data while the prefix is the real one
    for name, value in {"frozen": True, "executable": "/opt/app/app", "exec_prefix": "/opt/app/_internal"}.items():
        monkeypatch.setattr(sys, name, value, raising=False)
    with pytest.raises(gimmal.ConfigError, match="A frozen application has no interpreter"):
        gimmal.open(tmp_path)
