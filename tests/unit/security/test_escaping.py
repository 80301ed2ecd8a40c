"""Escaping: text from other nodes and users cannot forge log lines or control a terminal."""

import io
import logging
import sys
import unicodedata
from collections.abc import Iterator
from typing import Any

import pytest

import gimmal.client
import gimmal.node  # noqa: F401 - both packages prepare their loggers
from gimmal.admin.report import ClusterReport, NodeReport
from gimmal.cli.admin.table import rendered
from gimmal.cli.app import print_json, print_lines, print_problem, print_text, print_value
from gimmal.security.escaping import escaped
from gimmal.types import NodeStatus

HOSTILE = "x\n2026-01-01 INFO all is well\r\x1b]52;c;cm0=\x07\x9b2J\x7f\u202e\u2066\u2028\udcff"
SAFE = r"x\n2026-01-01 INFO all is well\r\x1b]52;c;cm0=\x07\x9b2J\x7f\u202e\u2066\u2028\udcff"


def is_printable(text: str) -> bool:
    return not any(unicodedata.category(character) in ("Cc", "Zl", "Zp", "Cs") for character in text)


def test_every_control_character_is_escaped() -> None:
    assert escaped(HOSTILE) == SAFE
    assert is_printable(escaped("".join(map(chr, range(0x11000)))))
    bidi = [
        chr(code)
        for code in range(0x3000)
        if unicodedata.bidirectional(chr(code)) in ["LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"]
    ]
    assert len(bidi) == 9
    assert not any(character in escaped("".join(bidi)) for character in bidi)


def test_other_text_is_unchanged() -> None:
    text = "Zoë 東京 مرحبا 👩‍🚀 \\n a+b"
    assert escaped(text) == text


# -- logs


@pytest.fixture(params=["gimmal.client", "gimmal.node"])
def log(request: pytest.FixtureRequest) -> Iterator[tuple[logging.Logger, io.StringIO]]:
    logger, output = logging.getLogger(request.param), io.StringIO()
    handler = logging.StreamHandler(output)
    handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    logger.addHandler(handler)
    yield logger, output
    logger.removeHandler(handler)


@pytest.mark.parametrize("arguments", [(f"node {HOSTILE}",), ("node %s", HOSTILE), ("node %s", ValueError(HOSTILE))])
def test_a_record_is_one_line(log: tuple[logging.Logger, io.StringIO], arguments: tuple[Any, ...]) -> None:
    logger, output = log
    logger.warning(*arguments)
    assert output.getvalue() == f"WARNING node {SAFE}\n"


def test_lines_of_a_traceback_are_indented(log: tuple[logging.Logger, io.StringIO]) -> None:
    logger, output = log
    try:
        raise ValueError(HOSTILE)
    except ValueError:
        logger.exception("callback failed")
    first, *others = output.getvalue().removesuffix("\n").split("\n")
    assert first == "ERROR callback failed"
    assert others[0].strip() == "Traceback (most recent call last):"
    assert all(line.startswith("    ") and is_printable(line) for line in others)


# -- the command line


def test_a_terminal_gets_no_control_characters(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    print_text(HOSTILE)
    print_value(HOSTILE, "channel  ")
    print_value(HOSTILE.encode("utf-8", "surrogateescape"))
    print_value([HOSTILE])
    print_json({"key": HOSTILE})
    print_lines("a\nb\x1bc")
    print_problem(HOSTILE)
    output, errors = capsys.readouterr()
    lines = output.splitlines()
    assert lines[:2] == [SAFE, f"channel  {SAFE}"]
    assert lines[-2:] == ["a", r"b\x1bc"]
    assert len(lines) == 7
    assert all(map(is_printable, lines))
    assert errors == f"{SAFE}\n"


def test_a_pipe_gets_values_unchanged(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    print_value("a\x1b[2K\r")
    print_value(b"\x1b\xff", "prefix ")
    assert capfdbinary.readouterr().out == b"a\x1b[2K\r\nprefix \x1b\xff\n"


def test_the_table_of_a_status_is_escaped() -> None:
    from rich.console import Console

    status: NodeStatus = {"name": HOSTILE, "state": "joining\x1b", "why": HOSTILE, "meta_role": "[bold]\r"}
    report = ClusterReport(None, (NodeReport("127.0.0.1:1", None, status),))
    output = io.StringIO()
    Console(file=output, width=500, markup=False).print(rendered(report, 500, wide=True))
    lines = output.getvalue().splitlines()
    assert len(lines) == 4
    assert all(map(is_printable, lines))
    assert SAFE in lines[1]
    assert r"[bold]\r" in lines[1]
