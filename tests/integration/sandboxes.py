"""Takes a facility of the kernel away from the processes of a test, with `sandbox_site/sitecustomize.py`."""

import os

import pytest

from tests.doc_pages import ROOT


def take_away(monkeypatch: pytest.MonkeyPatch, facility: str, way: str) -> None:
    """Let the processes that the test starts lack a facility."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/integration/sandbox_site"), prepend=os.pathsep)
    monkeypatch.setenv("TAKEN_AWAY", f"{facility}:{way}")
