"""A PostgreSQL server for a test, from Debian's package."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

PROGRAMS = max((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)
USER = "postgres" if os.getuid() == 0 else None  # the server refuses to run as root


class Postgres:
    """A server that listens only on a socket in its directory. Its clients need `variables` in their environment."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self.variables = {"PGHOST": directory, "PGUSER": "postgres", "PGDATABASE": "postgres"}

    def run(self, program: str, *arguments: str) -> None:
        command = [f"{PROGRAMS}/{program}", "--pgdata", f"{self._directory}/data", *arguments]
        subprocess.run(command, user=USER, cwd=self._directory, check=True, stdout=subprocess.DEVNULL)

    def control(self, action: str) -> None:
        """Start, stop or restart the server, and wait for that."""
        self.run("pg_ctl", "--log", "log", "--options", f"-F -h '' -k {self._directory}", action)

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(host=self._directory, user="postgres", autocommit=True)

    def value_of(self, query: str) -> Any:
        with self.connect() as connection:
            ((value,),) = connection.execute(query)
        return value


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    if PROGRAMS is None:
        pytest.skip("needs: apt-get install postgresql")
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # another user cannot enter pytest's directories
        if USER:
            shutil.chown(directory, USER)
        server = Postgres(directory)
        server.run("initdb", "--no-sync", "--auth", "trust", "--username", "postgres", "--encoding", "UTF8")
        server.control("start")
        try:
            yield server
        finally:
            server.control("stop")
