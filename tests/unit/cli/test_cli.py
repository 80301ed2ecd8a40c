import io
import itertools
import json
import re
import socket
import subprocess
import sys
from datetime import date
from itertools import chain
from typing import Any
from unittest.mock import Mock

import pytest
import typer
from rich.console import Console

from gimmal import __version__
from gimmal.cli import app, application, keys, main
from gimmal.cli.demo.report import CheckFailed, Report
from gimmal.cli.help_text import COMMANDS_BY_SUBJECT
from gimmal.cli.json_values import jsonable
from gimmal.cli.keys import value_of
from gimmal.errors import NoRoute
from gimmal.node.config import SETTINGS, NodeConfig

COMMANDS = ["node", "init", "demo", "status", "health", "recover", "unsafe-elect", "verify", "bench", "get"]
COMMANDS += ["set", "del", "incr", "ttl", "watch", "count", "publish"]
COMMANDS += ["subscribe", "queues", "drain", "forget", "weight", "replicas", "rebalance", "doctor", "preflight"]
COMMANDS += ["features", "backup", "restore", "export", "import", "redis", "dev", "keys", "worker", "dashboard", "top"]
COMMANDS += ["largest", "clients"]

QUEUE_COMMANDS = [
    "produce",
    "cancel",
    "consume",
    "read",
    "stats",
    "tenants",
    "get",
    "peek",
    "dead-letters",
    "redrive",
    "retry",
    "delete-dead-letter",
    "purge",
    "purge-dead-letters",
    "forget-dedup-ids",
    "groups",
    "create-group",
    "delete-group",
    "list",
    "update",
    "pause",
    "resume",
    "delete",
    "schedule",
    "schedules",
    "unschedule",
]


@pytest.mark.parametrize(
    "command",
    [
        *COMMANDS,
        *(f"queue {command}" for command in QUEUE_COMMANDS),
        "auth new",
        "auth rotate",
        "auth push",
        "auth check",
    ],
)
def test_every_command_has_help_and_json(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command.split(), "--help"]) == 0
    text, errors = capsys.readouterr()
    assert text.startswith(f"Usage: gimmal {command} [OPTIONS]")
    assert "--json" in text
    assert errors == ""


@pytest.mark.slow
@pytest.mark.parametrize("words", [[], ["--help"]])
def test_the_help_of_gimmal_lists_the_commands(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == 0
    sections = sections_in(capsys.readouterr().out)
    assert sections == {**COMMANDS_BY_SUBJECT, "General": ("--version", "--help")}, "each command has a subject"
    assert sorted(chain(*COMMANDS_BY_SUBJECT.values())) == sorted([*COMMANDS, "queue", "auth"])


@pytest.mark.parametrize("name", [*COMMANDS, "queue", "auth"])
def test_only_the_parser_of_the_named_command_is_built(name: str) -> None:
    application()
    group: Any = typer.main.get_command(app._narrowed_to(name))
    assert list(group.commands) == [name]


def sections_in(text: str) -> dict[str, tuple[str, ...]]:
    """Return the commands or options of a help, by their heading."""
    found = re.findall(r"^(\w[\w ]*):\n((?:  .*\n)+)", text, re.MULTILINE)
    return {heading: tuple(re.findall(r"^  (\S+)", rows, re.MULTILINE)) for heading, rows in found}


def test_the_help_groups_options_by_subject(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["drain", "--help"]) == 0
    assert list(sections_in(capsys.readouterr().out).items())[1:] == [
        ("Options", ("--fewer-replicas", "--wait")),
        ("Connection", ("--seeds", "--timeout")),
        ("General", ("--json", "--help")),
    ]
    assert main(["node", "--help"]) == 0
    assert list(sections_in(capsys.readouterr().out).items())[:2] == [
        ("Address and name", ("--listen", "--advertise", "--name")),
        ("Forming a cluster", ("--join", "--expect", "--bootstrap")),
    ]


def test_the_help_of_queue_lists_its_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["queue", "--help"]) == 0
    assert list(sections_in(capsys.readouterr().out)["Commands"]) == QUEUE_COMMANDS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirection", "error"),
    [
        ("| true", ""),
        (">/dev/full", "OSError: [Errno 28] No space left on device\n"),
        (">&-", ""),
    ],
)
def test_output_that_cannot_be_written_is_no_traceback(redirection: str, error: str) -> None:
    command = f"{sys.executable} -m gimmal --help {redirection}"
    found = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
    assert found.stderr == error


@pytest.mark.slow
def test_help_does_not_import_heavy_modules() -> None:
    """This keeps `--help` fast: see the docstring of `gimmal.cli`."""
    program = f"""
import sys
import gimmal.cli
for command in {[*COMMANDS, "queue produce"]!r}:
    assert gimmal.cli.main([*command.split(), "--help"]) == 0
print(*sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    loaded = set(done.stdout.splitlines()[-1].split())
    assert "gimmal.cli.keys" in loaded
    heavy = {"zmq", "msgpack", "rich", "asyncio", "pydantic", "gimmal.client", "gimmal.store", "gimmal.testing"}
    assert heavy & loaded == set()
    with_fixed_arguments = {"gimmal.node.config", "gimmal.node.setting_parsers"}
    assert {name for name in loaded if name.startswith("gimmal.node.")} == with_fixed_arguments


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["bark"], "No such command 'bark'"),
        (["bark", "--help"], "No such command 'bark'"),
        (["get"], "Missing argument 'KEY'"),
        (["get", "a", "b"], "unexpected extra argument"),
        (["status", "--loud"], "No such option: --loud"),
        (["publish", "news"], "Missing argument 'MESSAGE'"),
        (["subscribe", "news", "--count", "0"], "Invalid value for '--count'"),
        (["queue"], "Missing command"),
        (["queue", "bark"], "No such command 'bark'"),
        (["queue", "bark", "--help"], "No such command 'bark'"),
        (["queue", "produce", "q"], "Missing argument 'PAYLOAD'"),
        (["queue", "produce", "q", "a", "b", "--dedup-id", "x"], "--dedup-id works with one PAYLOAD only"),
    ],
)
def test_wrong_usage_is_one_line_and_status_2(
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    output, error = capsys.readouterr()
    assert (output, error.count("\n")) == ("", 1)
    assert error.startswith("UsageError: ")
    assert message in error


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--version"], ["--version", "status"]])
def test_the_version_is_shown(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == 0
    assert capsys.readouterr().out == f"gimmal {__version__}\n"


def test_wrong_usage_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["get", "--json"]) == 2
    output, error = capsys.readouterr()
    assert (json.loads(output)["error"], error) == ("UsageError", "")


# --- seeds


LOCAL_PORTS = ["127.0.0.1:7700", "127.0.0.1:7710", "127.0.0.1:7720"]


@pytest.mark.parametrize(
    ("listening", "used"),
    [
        (LOCAL_PORTS, LOCAL_PORTS),
        (LOCAL_PORTS[1:], LOCAL_PORTS[1:]),
        (LOCAL_PORTS[:1], LOCAL_PORTS[:1]),
        ([], LOCAL_PORTS),
    ],
)
def test_without_seeds_the_local_ports_that_accept_connections_are_used(
    listening: list[str], used: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    found = []

    def connected(seeds: str, timeout: float) -> None:
        found.append(seeds)
        raise NoRoute("no node")

    monkeypatch.delenv("GIMMAL_URL", raising=False)
    monkeypatch.setattr(app, "_accepts_connections", lambda address: address in listening)
    monkeypatch.setattr(keys, "connected", connected)
    assert main(["get", "key"]) == 1
    assert main(["get", "key", "--seeds", "127.0.0.1:7700"]) == 1
    assert found == [",".join(used), "127.0.0.1:7700"]


def test_a_port_accepts_connections_while_a_program_listens() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert app._accepts_connections(address)
    assert not app._accepts_connections(address)


def test_the_help_names_the_default_seeds(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["get", "--help"]) == 0
    assert ",".join(LOCAL_PORTS) in capsys.readouterr().out


# --- node


def test_every_setting_of_a_node_is_a_flag(capsys: pytest.CaptureFixture[str]) -> None:
    main(["node", "--help"])
    text = capsys.readouterr().out
    assert [name for name in SETTINGS if f"--{name.replace('_', '-')} " not in text] == []


def test_the_help_shows_the_defaults_of_a_node(capsys: pytest.CaptureFixture[str]) -> None:
    main(["node", "--help"])
    text = " ".join(capsys.readouterr().out.split())
    defaults = NodeConfig()
    for name in ("weight", "partitions", "policy", "log_level"):
        after = text.partition(f"--{name.replace('_', '-')} ")[2]
        assert after.partition("[default: ")[2].startswith(f"{getattr(defaults, name)}]"), name


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--weight", "abc"], "setting 'weight' as --weight cannot be 'abc'"),
        (["--policy", "mru"], "setting 'policy' as --policy cannot be 'mru': expected one of refuse, lru"),
        (["--max-memory", "0"], "setting 'max_memory' as --max-memory cannot be '0'"),
        (["--client", "7700"], "setting 'client' as --client cannot be '7700': an address must be host:port"),
        (["--config", "no/such/file"], "cannot read the configuration file no/such/file"),
    ],
)
def test_a_wrong_setting_is_one_line_and_status_2(
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["node", *words]) == 2
    output, error = capsys.readouterr()
    assert (output, error.count("\n")) == ("", 1)
    assert error.startswith(f"ConfigError: {message}")


# --- values


@pytest.mark.parametrize(
    ("word", "value"),
    [
        ("0", 0),
        ("42", 42),
        ("-7", -7),
        ("9223372036854775807", 2**63 - 1),
        ("9223372036854775808", "9223372036854775808"),
        ("-9223372036854775808", -(2**63)),
        ("-0", "-0"),
        ("+1", "+1"),
        ("007", "007"),
        ("1_000", "1_000"),
        ("٣", "٣"),
        ("", ""),
        ("\udcff", b"\xff"),
    ],
)
def test_only_an_integer_that_prints_as_given_is_stored_as_one(word: str, value: object) -> None:
    assert value_of(word) == value
    assert type(value_of(word)) is type(value)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"\xff\x00", {"base64": "/wA="}),
        ([b"a", (1, None)], [{"base64": "YQ=="}, [1, None]]),
        ({"date": "today", b"k": "v"}, {"date": "today", "base64:aw==": "v"}),
        ({1: True, b"k": "v"}, {"$dict": [[1, True], [{"base64": "aw=="}, "v"]]}),
        ({"float": "inf"}, {"$dict": [["float", "inf"]]}),
        ({"date": date(2026, 7, 1)}, {"date": {"$date": "2026-07-01"}}),
        ([float("inf"), float("nan"), 1.5], [{"float": "inf"}, {"float": "nan"}, 1.5]),
    ],
)
def test_values_without_a_json_type_are_marked(value: object, expected: object) -> None:
    assert jsonable(value) == expected
    json.dumps(jsonable(value), allow_nan=False)


# --- the demo


def report_and_output() -> tuple[Report, io.StringIO]:
    output = io.StringIO()
    return Report(Console(file=output, highlight=False, soft_wrap=True)), output


def test_a_successful_check_is_printed() -> None:
    report, output = report_and_output()
    with report.chapter("One [and] one"):
        report.check("makes [two]", 2, 1 + 1)
        looks = iter([1, 2, 3])
        report.check_becomes("comes to three", 3, lambda: next(looks))
    assert output.getvalue() == "\n1. One [and] one\n ✓ makes [two]\n ✓ comes to three\n"
    assert [(title, checks) for title, checks, _ in report.chapters] == [("One [and] one", 2)]


def test_a_failed_check_is_not_printed() -> None:
    report, output = report_and_output()
    with pytest.raises(CheckFailed, match="makes three: expected 3, got 2"):
        report.check("makes three", 3, 1 + 1)
    assert output.getvalue() == ""


def test_a_wait_of_the_demo_goes_on_while_there_is_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.cli.demo.report.time", Mock(monotonic=itertools.count(step=20).__next__))
    report, _ = report_and_output()
    report.check_becomes("it is three", 3, iter([0, 0, 1, 1, 2, 2, 3]).__next__)
    with pytest.raises(CheckFailed, match="timed out while waiting until it is three: expected 3, got 2"):
        report.check_becomes("it is three", 3, iter([1, 2, 2, 2, 3]).__next__)
    with pytest.raises(CheckFailed, match="timed out"):
        report.check_becomes("it is three", 3, itertools.cycle([1, 2]).__next__)


@pytest.mark.parametrize("as_json", [False, True])
def test_a_failed_check_ends_the_demo_with_the_actual_result(
    as_json: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def show(report: Report) -> None:
        report.check("the counter is exact", 2000, 1999)

    monkeypatch.setattr("gimmal.cli.demo.chapters.run_chapters", show)
    assert main(["demo", *(["--json"] if as_json else [])]) == 1
    output = capsys.readouterr().out
    if as_json:
        message = "the counter is exact: expected 2000, got 1999"
        assert json.loads(output) == {"error": "CheckFailed", "message": message}
    else:
        assert output == " ✗ the counter is exact\n     expected: 2000\n     got:      1999\n"


def test_bars_are_in_proportion() -> None:
    report, output = report_and_output()
    report.bars({"n1": 20, "n2": 10, "n3": 0})
    assert [line.count("█") for line in output.getvalue().splitlines()] == [40, 20, 0]
    report.bars({})


def test_a_node_without_a_place_for_its_data_does_not_start(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["node"]) == 2
    error = capsys.readouterr().err
    assert all(way in error for way in ("--data-dir", "--storage memory", "gimmal dev"))
