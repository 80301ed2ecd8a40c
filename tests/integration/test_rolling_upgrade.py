"""A cluster of an earlier commit is upgraded under load, by the steps of `docs/how-to/upgrades.md`.

`--upgrade-from` names the commit. Its package gets the commit as its version, so nodes and clients show what they run.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

import gimmal
from gimmal import Client, cli
from gimmal.client.admin.requests import ask_status
from gimmal.system import interpreter
from gimmal.testing import CounterLedger, LocalCluster, QueueLedger, SetLedger, TransactionLedger
from tests.integration.earlier_code import export_package
from tests.integration.waiting import PATIENCE_S, wait_until

_ROUNDS_PER_STEP = 20
_UPGRADE_FROM = "HEAD"
"""The tag of the release before this one.

0.1.0 does not run in one cluster with later versions. So until 0.2.0 is released, the cluster starts with the last
commit. The test then shows that the steps of an upgrade lose nothing, but not that two releases work together.
"""


class Code(NamedTuple):
    """A directory with the package `gimmal`, and the version of that package."""

    root: Path
    version: str

    def for_new_nodes(self) -> AbstractContextManager[object]:
        """Let `LocalCluster` start nodes with this code. It gives them the package in which `interpreter` is."""
        return patch.object(interpreter, "__file__", str(self.root / "gimmal" / "system" / "interpreter.py"))


NEW = Code(Path(gimmal.__file__).parents[1], gimmal.__version__)


@pytest.fixture
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Code:
    """The package of the commit of `--upgrade-from`."""
    given = request.config.getoption("--upgrade-from")
    commit = given or _UPGRADE_FROM
    export_package(commit, tmp_path / "old", may_skip=not given)
    with (tmp_path / "old" / "gimmal" / "version.py").open("a") as file:
        print(f"PROGRAM_VERSION = {commit!r}", file=file)
    return Code(tmp_path / "old", commit)


class Load:
    """A process of `upgrade_client.py`. Its output is in a file."""

    def __init__(self, code: Code, process: subprocess.Popen[bytes], output: Path) -> None:
        self._code, self._process, self._output = code, process, output

    def rounds(self) -> list[dict[str, Any]]:
        """Return the rounds that have ended."""
        assert not self._process.poll(), f"the client of {self._code.version} has failed"
        lines = [json.loads(line) for line in self._output.read_text().split("\n")[:-1]]
        assert lines[:1] in ([], [self._code.version])
        return lines[1:]

    def wait_for_progress(self) -> None:
        count = len(self.rounds()) + _ROUNDS_PER_STEP
        wait_until(lambda: len(self.rounds()) >= count, f"the client of {self._code.version} has {count} rounds", 60)

    def finish(self) -> list[dict[str, Any]]:
        """Let the client end after its round, and return all rounds."""
        self._process.communicate(timeout=PATIENCE_S)
        return self.rounds()


@contextmanager
def load_of(code: Code, seeds: str, output: Path) -> Iterator[Load]:
    command = [sys.executable, "-P", str(Path(__file__).with_name("upgrade_client.py")), seeds, output.name]
    environment = os.environ | {"PYTHONPATH": str(code.root)}
    with (
        output.open("wb") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, env=environment) as process,
    ):
        try:
            yield Load(code, process, output)
        finally:
            process.kill()


def replace(cluster: LocalCluster, name: str, code: Code) -> None:
    """Stop a node when the cluster can do without it, and start it with other code."""
    health = "health", "--in-sync", "--node", cluster.addresses[name]
    wait_until(lambda: cli.main(health) == 0, f"{name} may be stopped")
    check_nodes(cluster)
    cluster.stop(name)
    with code.for_new_nodes():
        cluster.start(name)
    cluster.wait_healthy()


def status_of(cluster: LocalCluster, field: str) -> dict[str, int | str]:
    return {name: ask_status(address, PATIENCE_S)[field] for name, address in cluster.addresses.items()}


def check_nodes(cluster: LocalCluster) -> None:
    """Check that the nodes have understood all messages and files. Replication would hide it if one had not."""
    assert status_of(cluster, "protocol_errors") == dict.fromkeys(cluster.names, 0)
    for name in cluster.names:
        lines = cluster.logs(name).splitlines()
        assert [line for line in lines if "malformed" in line or "damaged" in line] == []


def check_data(db: Client, rounds: list[dict[str, Any]]) -> None:
    """Check that the cluster has each acknowledged write once."""
    elements, counter, field, transfers = SetLedger(), CounterLedger(), CounterLedger(), TransactionLedger()
    for one in rounds:
        elements.acknowledge(one["element"])
        counter.acknowledge(*one["counter"])
        field.acknowledge(*one["field"])
        transfers.begin(one["element"], one["amounts"])
        transfers.committed(one["element"])
    elements.check(db.get_many(list(db.scan("key:"))).values()).raise_if_wrong()
    elements.check(db.smembers("set")).raise_if_wrong()
    counter.check(db.get("counter")).raise_if_wrong()
    field.check(db.hget("hash", "field")).raise_if_wrong()
    counts = db.get_many(list(db.scan("receipt:")))
    receipts = [key.removeprefix("receipt:") for key, count in counts.items() for _ in range(count)]
    transfers.check(db.get_many(transfers.keys), receipts).raise_if_wrong()


def check_queue(db: Client, rounds: list[dict[str, Any]]) -> None:
    """Consume the remaining messages, and check that each message was delivered once."""
    ledger, queue = QueueLedger(), db.queue("jobs")
    consumed = [delivery for one in rounds for delivery in one["consumed"]]
    while queue.stats()["pending"]:
        messages = queue.consume_many(1_000, timeout=PATIENCE_S)
        queue.ack_many(messages)
        consumed += [(message.payload, message.id, message.token) for message in messages]
    for one in rounds:
        ledger.produced(one["element"], one["produced"])
    for element, message_id, token in consumed:
        ledger.delivered(element, message_id, token, "client")
        ledger.acknowledged(element, token)
    ledger.check().raise_if_wrong()
    assert queue.stats()["completed"] == len(consumed) == len(rounds)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_rolling_upgrade_loses_and_repeats_nothing(old: Code, tmp_path: Path, report: Callable[[str], None]) -> None:
    with ExitStack() as stack:
        with old.for_new_nodes():
            cluster = stack.enter_context(LocalCluster(3, partitions=16, data_dir=True, network_faults=False))
        loads = [
            stack.enter_context(load_of(code, cluster.seeds, tmp_path / f"{name} client"))
            for name, code in (("old", old), ("new", NEW))
        ]
        versions = dict.fromkeys(cluster.names, old.version)

        def run_load() -> None:
            assert status_of(cluster, "version") == versions
            for load in loads:
                load.wait_for_progress()

        run_load()
        for name, code in (("n1", NEW), ("n2", NEW), ("n2", old), ("n2", NEW), ("n3", NEW)):  # n2 goes back once
            replace(cluster, name, code)
            versions[name] = code.version
            run_load()
        rounds = [one for load in loads for one in load.finish()]
        cluster.wait_balanced()
        with cluster.connect(timeout=PATIENCE_S) as db:
            check_data(db, rounds)
            check_queue(db, rounds)
        wait_until(lambda: not cluster.compare_replicas().unsettled, "all replicas have the last entries")
        copies = cluster.compare_replicas()
        assert (copies.equal, list(copies.differing)) == (16, [])
        check_nodes(cluster)
    report(f"upgrade from {old.version} to {NEW.version}: {len(rounds)} rounds of all kinds of writes, no error")
