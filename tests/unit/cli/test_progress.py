"""The figures of the progress line, and where it appears."""

import io
import sys

import pytest

from gimmal.admin.progress import BYTES
from gimmal.cli.progress import Stage, shown_progress
from tests.terminal import use_terminal


@pytest.mark.parametrize(
    ("stage", "elapsed_s", "figures"),
    [
        (Stage("", "key", 0.0), 5.0, "0 keys"),
        (Stage("", "key", 0.0, 0, 0.0), 5.0, "0%  0 keys"),
        (Stage("", "key", 0.0, 10, 0.5), 0.0, "50%  10 keys"),
        (Stage("", "key", 0.0, 250_000, 0.25), 50.0, "25%  250,000 keys  5,000/s  0:02:30 left"),
        (Stage("", "key", 0.0, 250_000, None), 50.0, "250,000 keys  5,000/s"),
        (Stage("", "replica", 0.0, 999, 0.999), 400.0, "99%  999 replicas  2.5/s  0:00:00 left"),
        (Stage("", BYTES, 0.0, 8 * 2**20, 1.0), 4.0, "100%  8.0 MiB  2.0 MiB/s"),
    ],
)
def test_figures_are_shown_as_far_as_they_are_known(stage: Stage, elapsed_s: float, figures: str) -> None:
    assert stage.figures(elapsed_s) == figures


def work() -> None:
    with shown_progress() as progress:
        progress.begin("drain [n1]", "key")
        progress.update(7, 1.4)
        progress.print_problem("a \x1b[2J problem")
        print("data")


def test_a_terminal_gets_the_line_and_standard_output_only_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    terminal = use_terminal(monkeypatch)
    work()
    assert capsys.readouterr().out == "data\n"
    for text in ("drain [n1]", "100%  7 keys", "a \\x1b[2J problem\n"):
        assert text in terminal.getvalue()
    assert terminal.getvalue().endswith("\x1b[2K"), "the line is erased"


def test_a_pipe_gets_only_problems(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setattr(sys, "stderr", pipe := io.StringIO())
    work()
    assert pipe.getvalue() == "a \x1b[2J problem\n"
