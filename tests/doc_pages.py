"""Rules for the pages of the documentation: checks each fenced block, and runs the examples of a page.

`test_docs.py` applies them to all pages. The tag of a block decides what happens to it (see `TAGS`); an unknown tag or
a missing one is an error. Links to files and paths such as `tests/unit` must exist, and placeholders are errors: a line
of text that is one word in capitals, and such a word between `=` in the output of a command.

A page that starts nodes, or that has the reader write files, runs from top to bottom (`doc_reader.py`). The others run
against a `LocalCluster`. `test_docstrings.py` runs the examples in docstrings.
"""

import ast
import doctest
import functools
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
TOOLS = Path(sys.executable).parent
TIMEOUT_S = 115.0

SEEDS = re.compile(r"127\.0\.0\.1:7700(?:,\s*127\.0\.0\.1:\d+)*")
FENCE = re.compile(r"^(?P<indent> *)(?P<fence>`{3,}|~{3,})\s*(?P<tag>[\w+-]*)(?P<rest>[^`]*)$")
FILE_TITLE = re.compile(r'title="(\w+\.py)"')
LINK = re.compile(r"\[[^\]\n]*\]\((?!\w+:|#)([^)#\s]+)(?:#[^)\s]*)?\)")
PATH = re.compile(r"`((?:gimmal|tests|docs|benchmarks|compose|examples|tools)/[\w./-]*)`")
PLACEHOLDER = re.compile(r"\s*[A-Z]{2,}\s*")
PLACEHOLDER_IN_OUTPUT = re.compile(r"=\s*[A-Z]{6,}\s*=")
OPERATORS = frozenset(("|", "||", "&&", ";", "&"))
ASKS_A_CLUSTER = frozenset(("get", "set", "del", "incr", "ttl", "count", "queue", "publish", "status", "health"))
ASKS_A_CLUSTER |= {"keys", "drain", "forget", "weight", "replicas", "rebalance", "doctor", "top"}
ASKS_A_CLUSTER |= {"largest", "clients"}
ASKS_A_CLUSTER |= {"backup", "restore", "export", "import"}
GROUPS = frozenset(("queue", "auth"))
"""Subcommands of gimmal that have subcommands."""


TAGS = {
    "python": """All blocks of a page run in order as one script. `127.0.0.1:7700`, alone or with more addresses after
        commas, stands for the seeds of the cluster. A block with `test_...` functions runs alone, under pytest.
        A block with `title="worker.py"` is a file that the reader writes, and `python worker.py` runs it.""",
    "console": """Lines with `$ ` are commands, the others are their output. Those of `ASKS_A_CLUSTER`
        run after the Python of the page and must print this output; `...` stands for any text. They find the cluster
        by the address in the command, else by GIMMAL_URL. All other commands are checked as in `bash`.""",
    "bash": "Commands that must exist: the target, the subcommand and its options, the file, the extra.",
    "toml": "Must parse.",
    "json": "Must parse.",
    "yaml": "Must be an excerpt of a file below `compose/`.",
    "dockerfile": "Must be an excerpt of a file below `compose/`.",
    "text": "Free.",
    "mermaid": "Free.",
}


class NotUnderstoodError(Exception):
    """A block that can neither run nor be checked."""


class Block(NamedTuple):
    """A fenced block: its tag, the line its text starts at (1 is the first of the page), its text and file name."""

    tag: str
    line: int
    text: str
    file: str = ""


class Command(NamedTuple):
    """A command of a `bash` or `console` block, and its output (None: any output)."""

    line: int
    text: str
    output: str | None


def blocks_of(page: str) -> list[Block]:
    """Return the fenced blocks of a Markdown page, each without the indent of its fence."""
    found = []
    opened: re.Match[str] | None = None
    start, lines = 0, list[str]()
    for number, line in enumerate(page.splitlines(), 1):
        match = FENCE.match(line)
        if opened is None:
            if match:
                opened, start, lines = match, number, []
        elif match and not match["tag"] and match["fence"].startswith(opened["fence"]):
            text = "".join(f"{line}\n" for line in lines)
            title = FILE_TITLE.search(opened["rest"])
            found.append(Block(opened["tag"], start + 1, text, title[1] if title else ""))
            opened = None
        else:
            indent = len(line) - len(line.lstrip(" "))
            lines.append(line[min(indent, len(opened["indent"])) :])
    if opened is not None:
        raise NotUnderstoodError(f"line {start}: the block is never closed")
    return found


def script_of(blocks: list[Block]) -> str:
    """Return the Python blocks as one script with the line numbers of the page, for tracebacks."""
    lines: list[str] = []
    for block in blocks:
        if block.tag == "python" and not is_pytest(block):
            lines += [""] * (block.line - 1 - len(lines)) + block.text.splitlines()
    return "\n".join(lines) + "\n"


def needs_containers(code: str) -> bool:
    """Return whether an example starts containers. `tests/docker/test_as_a_user.py` runs those."""
    return "ContainerCluster(" in code or "DockerContainer(" in code


def is_pytest(block: Block) -> bool:
    """Return whether a Python block defines tests."""
    return any(
        isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
        for node in parsed(block).body
    )


def parsed(block: Block) -> ast.Module:
    """Return the syntax tree of a Python block."""
    try:
        return ast.parse(block.text)
    except SyntaxError as error:
        raise NotUnderstoodError(f"line {block.line + (error.lineno or 1) - 1}: not Python: {error.msg}") from error


def commands_of(block: Block) -> list[Command]:
    """Return the commands of a `bash` or `console` block; a backslash at the end of a line continues it."""
    found: list[Command] = []
    continues = False
    for number, line in enumerate(block.text.splitlines(), block.line):
        if continues:
            found[-1] = found[-1]._replace(text=found[-1].text + line.removeprefix("> ").strip())
        elif block.tag == "bash":
            if not line.strip() or line.lstrip().startswith("#"):
                continue
            found.append(Command(number, line.strip(), None))
        elif line.startswith("$ "):
            found.append(Command(number, line[2:].strip(), None))
        elif found:
            found[-1] = found[-1]._replace(output=f"{found[-1].output or ''}{line}\n")
            continue
        else:
            raise NotUnderstoodError(f"line {number}: output before the first `$ `")
        continues = found[-1].text.endswith("\\")
        if continues:
            found[-1] = found[-1]._replace(text=found[-1].text.removesuffix("\\"))
    return found


def words_of(command: str) -> list[list[str]]:
    """Return the simple commands of a command line as words, without comments, redirections and assignments."""
    lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    simple: list[list[str]] = [[]]
    skip = False
    try:
        for token in lexer:
            if skip:
                skip = False
            elif token in OPERATORS:
                simple.append([])
            elif set(token) <= set("<>&"):
                skip = True
                if simple[-1] and simple[-1][-1] in ("1", "2"):  # the stream that is redirected
                    del simple[-1][-1]
            elif set(token) <= set("()|;"):
                raise NotUnderstoodError(f"{command!r}: a shell construct")
            elif simple[-1] or not re.match(r"[A-Za-z_]\w*=", token):
                simple[-1].append(token)
    except ValueError as error:
        raise NotUnderstoodError(f"{command!r}: {error}") from error
    return [words for words in simple if words]


def runs_for_real(command: Command) -> bool:
    """Return whether a command of a `console` block runs: it sends requests to a cluster."""
    simple = words_of(command.text)
    asking = [words for words in simple if words[0] == "gimmal" and set(words[1:2]) & ASKS_A_CLUSTER]
    if asking and len(simple) > 1:
        raise NotUnderstoodError(f"line {command.line}: {command.text!r}: one gimmal command per line, please")
    return bool(asking) and "--help" not in asking[0]


def runs_a_file(command: Command, files: set[str]) -> bool:
    """Return whether a command runs one of the files that its page shows."""
    program = re.match(r"python (\w+\.py)\b", command.text)
    return program is not None and program[1] in files


# --- commands that do not run must exist: each checker returns a complaint or None


def _no_complaint(words: list[str]) -> str | None:
    return None


def _make(words: list[str]) -> str | None:
    rules = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z][\w-]*):(?!=)", rules, re.MULTILINE))
    missing = [word for word in words[1:] if not word.startswith("-") and "=" not in word and word not in targets]
    return f"no target {', '.join(missing)} in the Makefile" if missing else None


def _pip(words: list[str]) -> str | None:
    if words[1:2] != ["install"]:
        return "only `pip install` is known"
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    named = re.findall(r"(?:^|\s)(?:gimmal|\.)\[([\w,]+)\]", " ".join(words))
    extras = {extra for names in named for extra in names.split(",")}
    missing = sorted(extras - set(project["optional-dependencies"]))
    return f"no extra {', '.join(missing)} in pyproject.toml" if missing else None


def _python(words: list[str]) -> str | None:
    if words[1:2] == ["-m"] and len(words) > 2:
        module, rest = words[2], words[2:]
        if module in COMMANDS:
            return COMMANDS[module](rest)
        path = ROOT.joinpath(*module.split("."))
        known = module == "venv" or path.with_suffix(".py").exists() or (path / "__main__.py").exists()
        return None if known else f"no module {module} to run"
    return _files(words)


def _files(words: list[str]) -> str | None:
    paths = [word.partition("::")[0] for word in words[1:] if not word.startswith("-") and "/" in word]
    paths += [word for word in words[1:2] if word.endswith(".py")]
    missing = [path for path in paths if not (ROOT / path).exists()]
    return f"no file {', '.join(missing)}" if missing else None


def _docker(words: list[str]) -> str | None:
    files = [after for word, after in itertools.pairwise(words) if word in ("-f", "--file")]
    missing = [path for path in files if not (ROOT / path).exists()]
    return f"no file {', '.join(missing)}" if missing else None


def _git(words: list[str]) -> str | None:
    return None if words[1:2] == ["clone"] else "only `git clone` is known"


def _gimmal(words: list[str]) -> str | None:
    path = [word for word in words[1:2] if not word.startswith("-")]
    if set(path) & GROUPS:
        path += [word for word in words[2:3] if not word.startswith("-")]
    text = help_of(tuple(path))
    if text is None:
        return f"no command `gimmal {' '.join(path)}`"
    options = {word.partition("=")[0] for word in words[1:] if re.match(r"--[a-z]", word)}
    missing = sorted(option for option in options if not re.search(rf"{option}(?![\w-])", text))
    return f"no option {', '.join(missing)} in `gimmal {' '.join(path)}`" if missing else None


@functools.cache
def help_of(path: tuple[str, ...]) -> str | None:
    """Return the output of `gimmal <path> --help`, or None if there is no such command."""
    from gimmal.cli import application
    from gimmal.cli.help_text import help_for

    return help_for(application(), path)


COMMANDS: dict[str, Callable[[list[str]], str | None]] = {
    "make": _make,
    "pip": _pip,
    "python": _python,
    "python3": _python,
    "pytest": _files,
    "docker": _docker,
    "git": _git,
    "gimmal": _gimmal,
    **dict.fromkeys(("helm", "install", "journalctl", "mkdir", "sleep", "systemctl", "useradd"), _no_complaint),
    **dict.fromkeys(
        ("apt-get", "cd", "export", "kill", "kubectl", "lint-imports", "mypy", "ruff", "source", "wait", "."),
        _no_complaint,
    ),
}


def complaint_about(command: Command) -> str | None:
    """Return the complaint about a command that does not run, or None."""
    for words in words_of(command.text):
        if words[0] == "sudo":
            del words[0]
        words[:1] = [re.sub(r"^(\.venv|/opt/gimmal)/bin/", "", word) for word in words[:1]]
        if not words or words[0] not in COMMANDS:
            raise NotUnderstoodError(f"line {command.line}: {command.text!r}: not a command this test knows")
        complaint = COMMANDS[words[0]](words)
        if complaint is not None:
            return f"line {command.line}: {command.text!r}: {complaint}"
    return None


# --- checks that run nothing


def complaints_about(page: str, directory: Path = ROOT) -> list[str]:
    """Return all complaints about a page, without running it. `directory` is the base of its links."""
    found = [f"a link to {link}, which is not there" for link in LINK.findall(page) if not (directory / link).exists()]
    try:
        blocks = blocks_of(page)
    except NotUnderstoodError as error:
        return [*found, str(error)]
    for number, line in prose_of(page, blocks):
        if PLACEHOLDER.fullmatch(line):
            found.append(f"line {number}: {line.strip()}: a placeholder")
        missing = [path for path in PATH.findall(line) if not (ROOT / path).exists()]
        found += [f"line {number}: {path} is not there" for path in missing]
    files = {block.file for block in blocks}
    for block in blocks:
        try:
            found += complaints_about_block(block, files)
        except NotUnderstoodError as error:
            found.append(str(error))
    return found


def prose_of(page: str, blocks: list[Block]) -> list[tuple[int, str]]:
    """Return the lines of a page outside its fenced blocks, with their numbers."""
    fenced = {number for block in blocks for number in range(block.line - 1, block.line + block.text.count("\n") + 1)}
    return [(number, line) for number, line in enumerate(page.splitlines(), 1) if number not in fenced]


def complaints_about_block(block: Block, files: set[str]) -> list[str]:
    """Return all complaints about a block, without running it. `files` are those that its page shows."""
    if block.tag in ("bash", "console"):
        commands = commands_of(block)
        found = [
            f"line {command.line}: {command.text!r}: a placeholder in its output: {line}"
            for command in commands
            for line in (command.output or "").splitlines()
            if PLACEHOLDER_IN_OUTPUT.search(line)
        ]
        commands = [command for command in commands if not runs_a_file(command, files)]
        if block.tag == "console":
            commands = [command for command in commands if not runs_for_real(command)]
        return found + [complaint for complaint in map(complaint_about, commands) if complaint is not None]
    if block.tag == "python":
        parsed(block)
    elif block.tag in ("toml", "json"):
        parse: Callable[[str], Any] = tomllib.loads if block.tag == "toml" else json.loads
        try:
            parse(block.text)
        except ValueError as error:
            return [f"line {block.line}: not {block.tag}: {error}"]
    elif block.tag in ("yaml", "dockerfile"):
        if not any(_is_excerpt(block.text, path) for path in (ROOT / "compose").rglob("*")):
            return [f"line {block.line}: not an excerpt of a file below compose/"]
    elif block.tag not in TAGS:
        raise NotUnderstoodError(f"line {block.line}: a block tagged {block.tag!r} is not understood")
    return []


def _is_excerpt(text: str, path: Path) -> bool:
    if not path.is_file() or path.suffix == ".pyc":
        return False
    lines = [line.strip() for line in path.read_text(encoding="utf-8").splitlines()]
    wanted = [line.strip() for line in text.splitlines()]
    return any(lines[start : start + len(wanted)] == wanted for start in range(len(lines)))


# --- running a page


def run_page(page: str, seeds: str, directory: Path) -> None:
    """Run the Python of a page, then its console commands, in `directory` against the cluster at `seeds`."""
    blocks = blocks_of(page)
    script = directory / "page.py"
    script.write_text(SEEDS.sub(seeds, script_of(blocks)), encoding="utf-8")
    done = run_tool([sys.executable, str(script)], directory)
    assert done.returncode == 0, f"the page's Python failed; line numbers are those of the page\n{done.stdout}"
    for block in blocks:
        if block.tag == "python" and is_pytest(block) and not needs_containers(block.text):
            tests = directory / f"test_line_{block.line}.py"
            tests.write_text(SEEDS.sub(seeds, block.text), encoding="utf-8")
            done = run_tool([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", str(tests)], directory)
            assert done.returncode == 0, f"the tests at line {block.line} failed\n{done.stdout}"
        elif block.tag == "console":
            for command in filter(runs_for_real, commands_of(block)):
                run_command(command, seeds, directory)


def run_command(command: Command, seeds: str, directory: Path) -> None:
    """Run one gimmal command and compare its output with the page."""
    words = shlex.split(SEEDS.sub(seeds, command.text), comments=True)
    while "=" in words[0]:
        del words[0]
    done = run_tool(words, directory, GIMMAL_URL=seeds)
    complaint = complaint_about_output(command, done.returncode, done.stdout)
    assert complaint is None, complaint


def complaint_about_output(command: Command, status: int, printed: str) -> str | None:
    """Return how a result differs from the page, or None. A command without output on the page must exit with 0."""
    start = f"line {command.line}: {command.text!r}"
    if command.output is None:
        return f"{start} ends with {status}\n{printed}" if status else None
    shown, printed = command.output.strip() + "\n", printed.strip() + "\n"
    shown = shown.replace("...\n", "...", 1) if shown.startswith("...\n") else shown  # it may stand for no line
    is_same = doctest.OutputChecker().check_output(shown, printed, doctest.ELLIPSIS)
    return None if is_same else f"{start} prints\n{printed}and the page shows\n{shown}"


def run_tool(words: list[str], directory: Path = ROOT, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a program of this environment; `stdout` has the output of both streams."""
    return subprocess.run(
        words,
        cwd=directory,
        env=environment_with(**environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def environment_with(**variables: str) -> dict[str, str]:
    """Return the environment of an example: this process's, its tools first in PATH, no colours, and more variables."""
    quiet = {"PATH": f"{TOOLS}{os.pathsep}{os.environ['PATH']}", "NO_COLOR": "1", "TERM": "dumb"}
    # An example imports the files beside it, also on the compiled wheel.
    return {**os.environ, **quiet, "PYTHONSAFEPATH": "", **variables}


def needs_a_cluster(page: str) -> bool:
    """Return whether a page needs a cluster that it does not start."""
    for block in blocks_of(page):
        if block.tag == "python" and SEEDS.search(block.text):
            return True
        if block.tag == "console" and any(map(runs_for_real, commands_of(block))):
            return True
    return False
