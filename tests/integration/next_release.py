"""Makes a release that could follow this code: a copy with the next feature level, and one more command."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from gimmal import version
from gimmal.wire.commands import CODES, COMMANDS
from tests.integration.waiting import PATIENCE_S

VERSION = "next"
LEVEL = version.FEATURE_LEVEL + 1

_PACKAGE = Path(__file__).parents[2] / "gimmal"  # the source, also if the tests run on the compiled wheel
_ADDED_LINES = {
    "version.py": f"PROGRAM_VERSION = {VERSION!r}\nFEATURE_LEVEL = {LEVEL}\n",
    "store/keys.py": f"""
from gimmal.wire.commands import since


def _add_ten(keys, seq, now_ms, command):
    _, key, ttl_ms = command
    return _incr(keys, seq, now_ms, (INCR, key, 10, ttl_ms, 0))


ADD_TEN = PART.write({max(set(range(CODES - 1)) - COMMANDS.keys())}, "add ten", _add_ten, KEY, TTL_MS, permission=WRITE)
since({LEVEL}, ADD_TEN)
as_step(ADD_TEN)
""",
}

_CLIENT = f"""
import sys
import gimmal
from gimmal.store.keys import ADD_TEN

def call(key):
    return db._commands.one((ADD_TEN, key.encode(), 3_600_000))

def write_alone():
    db._run(call(keys[0]), None)

def write_in_a_transaction():
    with db.transaction() as transaction:
        for key in keys:
            transaction._view.write(call(key))

keys = sys.argv[2:]
with (gimmal.open if sys.argv[1].startswith("/") else gimmal.connect)(sys.argv[1], timeout={PATIENCE_S}) as db:
    for write in (write_alone, write_in_a_transaction):
        try:
            write()
            print("done")
        except gimmal.FeatureNotEnabled as error:
            print(error)
"""


def write_package(directory: Path) -> None:
    """Write the package `gimmal` of the next release into a new directory."""
    shutil.copytree(_PACKAGE, directory / "gimmal", ignore=shutil.ignore_patterns("__pycache__"))
    for name, lines in _ADDED_LINES.items():
        with (directory / "gimmal" / name).open("a") as file:
            file.write(lines)


def add_ten(directory: Path, store: str, keys: list[str]) -> list[str]:
    """Send the new command for the first key, and then for all in a transaction. Return "done" or the error of each.

    `store` has the seeds of a cluster, or the path of a local store.
    """
    command = [sys.executable, "-P", "-c", _CLIENT, store, *keys]
    environment = os.environ | {"PYTHONPATH": str(directory)}
    return subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
