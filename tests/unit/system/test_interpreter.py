"""The environment of the processes that gimmal starts."""

import io
import os
import site
import subprocess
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
    monkeypatch.setattr(subprocess, "Popen", lambda _, **options: environment.update(options["env"]))
    start_module(["gimmal"], io.BytesIO())
    assert environment["PYTHONPATH"].split(os.pathsep) == (["/own"] if is_installed else [root, "/own"])
