"""The rows of new processes and connections. Their steps take a `Shell` in place of a client."""

# ruff: noqa: E731

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import redis

import gimmal
from benchmarks.matrix.rows import VALUE, Row, Step, call, nothing

# redis-cli has no export and no import.
_EXPORT = """
import json, sys, redis
client, cursor = redis.from_url(sys.argv[1], decode_responses=True), None
while cursor != 0:
    cursor, keys = client.scan(cursor or 0, count=1000)
    pipeline = client.pipeline(transaction=False).mget(keys)
    for key in keys:
        pipeline.pttl(key)
    values, *ttls = pipeline.execute()
    for key, value, ttl in zip(keys, values, ttls):
        print(json.dumps({"key": key, "value": value, "ttl": ttl}))
"""
_IMPORT = """
import itertools, json, sys, redis
client, lines = redis.from_url(sys.argv[1]), map(json.loads, sys.stdin)
while batch := {line["key"]: line["value"] for line in itertools.islice(lines, 1000)}:
    client.pipeline(transaction=False).mset(batch).execute_command("WAIT", 2, 0).execute()
"""


class Shell(NamedTuple):
    """Runs programs for the servers at a URL. Their files are in `directory`."""

    url: str
    directory: Path

    def run(self, *words: object, source: Path | None = None) -> None:
        """Run a program to its end, with a file as its input."""
        with ExitStack() as stack:
            stdin = stack.enter_context(source.open("rb")) if source else subprocess.DEVNULL
            quiet = subprocess.DEVNULL
            subprocess.run(
                list(map(str, words)), stdin=stdin, stdout=quiet, stderr=quiet, check=True, cwd=self.directory
            )

    def gimmal(self, *words: object, source: Path | None = None) -> None:
        """Run a command of gimmal."""
        self.run(sys.executable, "-m", "gimmal", *words, "--seeds", self.url, "--timeout", 60, source=source)

    def redis_cli(self, *words: object) -> None:
        """Run redis-cli."""
        self.run("redis-cli", "-u", self.url, *words)

    def python(self, program: str, source: Path | None = None) -> None:
        """Run a program with the URL as its argument."""
        self.run(sys.executable, "-c", program, self.url, source=source)


def start(large: int) -> Iterator[Row]:
    """Yield the rows of programs that make one call."""

    def connect(shell: Shell) -> None:
        with gimmal.connect(shell.url) as db:
            db.get("a")

    def connect_to_redis(shell: Shell) -> None:
        with redis.Redis.from_url(shell.url) as client:
            client.get("a")

    yield Row("connect+get+close", call(connect), call(connect_to_redis), "cli")
    ours = call(lambda shell: shell.python("import sys, gimmal; gimmal.connect(sys.argv[1]).get('a')"))
    theirs = call(lambda shell: shell.python("import sys, redis; redis.from_url(sys.argv[1]).get('a')"))
    yield Row("import+connect+get", ours, theirs, "cli")
    yield Row("incr", call(lambda sh: sh.gimmal("incr", "n")), call(lambda sh: sh.redis_cli("incr", "n")), "cli")
    yield Row("status", call(lambda shell: shell.gimmal("status")), call(lambda shell: shell.redis_cli("info")), "cli")


def transfer(large: int) -> Iterator[Row]:
    """Yield the rows of commands that read or write all keys."""
    for count in (large // 100, large // 10):
        yield from _transferring(count)


def _transferring(count: int) -> Iterator[Row]:
    def write_lines(shell: Shell) -> Shell:
        lines = (json.dumps({"key": f"user:{n}", "value": VALUE.decode()}) + "\n" for n in range(count))
        (shell.directory / "lines").write_text("".join(lines))
        return shell

    def row(title: str, ours: Step, theirs: Step) -> Row:
        both = call(ours, fill=fill, reset=nothing), call(theirs, fill=fill_redis, reset=nothing)
        return Row(f"{title}-{count}", *both, "cli")

    def back_up_and_delete(shell: Shell) -> None:
        shell.gimmal("backup", "restored")
        with gimmal.connect(shell.url, timeout=60) as db:
            db.delete_prefix("user:")

    load: Step = lambda shell: shell.gimmal("import", source=shell.directory / "lines")
    load_redis: Step = lambda shell: shell.python(_IMPORT, shell.directory / "lines")
    fill: Step = lambda shell: load(write_lines(shell))
    fill_redis: Step = lambda shell: load_redis(write_lines(shell))
    yield Row(f"import-{count}", call(load, reset=write_lines), call(load_redis, reset=write_lines), "cli")
    yield row("export", lambda shell: shell.gimmal("export"), lambda shell: shell.python(_EXPORT))
    yield row("backup", lambda shell: shell.gimmal("backup", "backup"), lambda shell: shell.redis_cli("--rdb", "dump"))
    restore = call(lambda shell: shell.gimmal("restore", "restored"), fill=fill, reset=back_up_and_delete)
    yield Row(f"restore-{count}", restore, through="cli")
