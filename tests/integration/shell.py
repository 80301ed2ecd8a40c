"""Runs the `gimmal` command in this process."""

import json
from typing import Any

import pytest

from gimmal.cli import main


class Shell:
    """Runs commands and returns (exit status, standard output, standard error)."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, *words: str) -> tuple[int, str, str]:
        status = main(words)
        output, errors = self._capsys.readouterr()
        return status, output, errors

    def json(self, *words: str) -> tuple[int, Any]:
        """Run with --json: exactly one object on standard output, nothing on standard error."""
        status, output, errors = self(*words, "--json")
        assert errors == ""
        assert output.count("\n") == 1
        return status, json.loads(output)
