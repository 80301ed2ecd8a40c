"""Runs a page as a reader does: all blocks from top to bottom in one shell, with only the nodes that the page starts.

`bash` blocks run if they contain a `gimmal` command, `kill`, or a program of the page. Each Python block is a program
of its own; one with a file name is only written. `console` blocks run as in `doc_pages`. 127.0.0.1 is replaced by
another loopback address, on which the page's ports are free. `kill -9` with a number stands for the command that
`gimmal dev` has printed.
"""

import contextlib
import os
import re
import secrets
import signal
import subprocess
import sys
from pathlib import Path

from gimmal.testing.cluster import tail_of
from tests import doc_pages
from tests.doc_pages import Block, Command
from tests.integration.waiting import wait_until

_PAGE_HOST = "127.0.0.1"
_PRINTED = re.compile(r"^ *print\(.*\)  # (.+)$", re.MULTILINE)
_RUNS = re.compile(r"^(gimmal |kill |export GIMMAL_URL=|python \w+\.py)", re.MULTILINE)
_JOB_NOTICE = re.compile(r"^bash: line \d+: +\d+ Killed .*\n", re.MULTILINE)  # comes with the next command
_IN_BACKGROUND = re.compile(r" &(\s|$)")
_KILL = re.compile(r"kill -9 \d+")
_DEFAULT_SEEDS = ("7700", "7710", "7720")
_REPEATED = ("gimmal status", "gimmal health", "gimmal doctor", "gimmal queue stats", "gimmal get owes:")
"""A reader repeats these commands until they print what the page shows."""
_PARTITIONS = "64"  # fewer than a reader has, so that replicas move within seconds


def unused_host() -> str:
    """Return one of 16 million loopback addresses, so that no other test has its ports."""
    return f"127.{1 + secrets.randbelow(254)}.{secrets.randbelow(256)}.{1 + secrets.randbelow(254)}"


def starts_nodes(page: str) -> bool:
    """Return whether a `bash` block of the page starts a node in the background."""
    return any(
        re.search(r"^gimmal (node|dev)\b.*&$", command.text)
        for block in doc_pages.blocks_of(page)
        if block.tag == "bash"
        for command in doc_pages.commands_of(block)
    )


def has_files(page: str) -> bool:
    """Return whether the page has the reader write files."""
    return any(block.file for block in doc_pages.blocks_of(page))


class Reader:
    """A shell in a process group of its own. Leaving the `with` block kills the whole group.

    `prefix` is a command that runs the shell, such as `unshare`.
    """

    def __init__(self, page: str, directory: Path, *, prefix: tuple[str, ...] = ()) -> None:
        self._blocks = doc_pages.blocks_of(page)
        self._directory = directory
        self._runs_count = 0
        self._background_commands: dict[Path, str] = {}  # by the file of their output, which may explain a failure
        self._host = unused_host()
        self.seeds = ",".join(f"{self._host}:{port}" for port in _DEFAULT_SEEDS)
        self._shell = subprocess.Popen(
            [*prefix, "bash", "--noprofile", "--norc"],
            cwd=directory,
            env=doc_pages.environment_with(
                GIMMAL_URL=self.seeds, GIMMAL_PARTITIONS=_PARTITIONS, GIMMAL_LISTEN=self._host
            ),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def __enter__(self) -> "Reader":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()
        if error is not None:
            error.add_note(f"host {self._host}, load average {os.getloadavg()[0]:.0f}")
            for output, commands in self._background_commands.items():
                error.add_note(f"the output of {commands!r} ends with:\n{tail_of(output.read_text(errors='replace'))}")

    def read(self) -> None:
        """Run all blocks; raise AssertionError for the first that fails or prints something else than the page."""
        files = {block.file for block in self._blocks}
        for block in self._blocks:
            if block.file:
                (self._directory / block.file).write_text(block.text.replace(_PAGE_HOST, self._host), encoding="utf-8")
            elif block.tag == "python":
                self._run_python(block)
            elif block.tag == "console":
                for command in doc_pages.commands_of(block):
                    if doc_pages.runs_for_real(command) or doc_pages.runs_a_file(command, files):
                        self._run_command(command)
            elif block.tag == "bash" and _RUNS.search(block.text):
                self._run_bash(block)

    def _run_bash(self, block: Block) -> None:
        """Each command must succeed, not only the last. `set -e` would end the shell before it can report that."""
        commands = _KILL.sub(lambda _: self._printed_kill(), block.text)
        status, output = self.run(f"failed=0; trap 'failed=$?' ERR\n{commands}\n(exit $((failed ? failed : $?)))")
        assert status == 0, f"line {block.line}: a command ends with {status}\n{output}"

    def _printed_kill(self) -> str:
        def printed() -> list[str]:
            outputs = self._directory.glob("output_*.txt")
            return _KILL.findall("".join(path.read_text(encoding="utf-8") for path in outputs))

        wait_until(lambda: bool(printed()), "gimmal dev has printed the command that kills a node")
        return printed()[0]

    def _run_python(self, block: Block) -> None:
        is_pytest = doc_pages.is_pytest(block)
        program = self._directory / f"{'test_' if is_pytest else ''}line_{block.line}.py"
        program.write_text(block.text.replace(_PAGE_HOST, self._host), encoding="utf-8")
        tool = f"{sys.executable} {'-m pytest -p no:cacheprovider ' if is_pytest else ''}"
        status, output = self.run(f"{tool}{program.name}")
        assert status == 0, f"line {block.line}: the Python ends with {status}\n{output}"
        if not is_pytest:
            assert output.splitlines() == _PRINTED.findall(block.text), (
                f"line {block.line}: the Python prints\n{output}"
            )

    def _run_command(self, command: Command) -> None:
        if command.text.startswith(_REPEATED):
            self.repeat(command)
            return
        complaint = self._complaint_about(command)
        assert complaint is None, complaint

    def repeat(self, command: Command) -> None:
        """Run a command until its output is as on the page. If it never is, fail with the last difference."""
        complaints: list[str | None] = []

        def is_as_on_the_page() -> bool:
            complaints.append(self._complaint_about(command))
            return complaints[-1] is None

        try:
            wait_until(is_as_on_the_page, f"{command.text!r} is as on line {command.line}")
        except AssertionError as error:
            error.add_note(f"the last difference: {complaints[-1:]}")
            raise

    def _complaint_about(self, command: Command) -> str | None:
        return doc_pages.complaint_about_output(command, *self.run(command.text))

    def run(self, text: str) -> tuple[int, str]:
        """Run commands in the shell; return the exit status of the last one and the output, with the page's host."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        self._runs_count += 1  # a node in the background keeps writing to the file of the command that started it
        output = self._directory / f"output_{self._runs_count}.txt"
        commands = text.replace(_PAGE_HOST, self._host).strip()
        self._shell.stdin.write(f"{{\n{commands}\n}} >{output.name} 2>&1 </dev/null\necho $?\n")
        self._shell.stdin.flush()
        status = int(self._shell.stdout.readline())
        if _IN_BACKGROUND.search(commands):
            self._background_commands[output] = commands
        return status, _JOB_NOTICE.sub("", output.read_text(encoding="utf-8")).replace(self._host, _PAGE_HOST)
