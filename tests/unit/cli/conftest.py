"""Fixtures for all unit tests of the command line."""

import pytest

from gimmal.admin import report
from gimmal.cli.admin import meta_group, status


@pytest.fixture(autouse=True)
def no_nodes_behind_the_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests make their seeds up, so a real client would search them until its timeout."""
    for module in (meta_group, report):
        monkeypatch.setattr(module, "nodes_behind", lambda seeds, timeout, **_: ())
    monkeypatch.setattr(status, "_fetch_read_problems", lambda report, seeds, timeout: {})
    monkeypatch.setattr(status, "_fetch_unread_groups", lambda *_: [])
