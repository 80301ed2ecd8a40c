"""`gimmal recover`, with the state machine of the meta group and given ends of the logs."""

import random
import sys
from typing import Any

import pytest

from gimmal.admin import requests
from gimmal.admin.report import ClusterReport, NodeReport
from gimmal.cli.admin import recover
from gimmal.client.cluster_info import cluster_info
from gimmal.client.core.machine import ClientCore
from gimmal.cluster.meta import commands
from gimmal.cluster.table import DAMAGED
from gimmal.errors import SEE_DISASTER_RECOVERY, NoRoute
from gimmal.wire.messages import AdminReply, FetchLogEnds, LogEnds, TableRows
from tests.harness.cluster.data_planes import execute, home, new_core, reply_to, set_
from tests.harness.cluster.meta_states import CLUSTER, Meta
from tests.integration.shell import Shell
from tests.terminal import QUESTION, run_in_terminal

pytestmark = pytest.mark.slow

PARTITIONS = 512  # more than one command has


class Nodes:
    """Nodes a, b and c. c was out of sync when a and b failed. `ends` has the end of all logs of a node."""

    def __init__(self) -> None:
        self.meta = Meta("abc", ("abc",) * PARTITIONS)
        self.meta.fence("c")
        self.meta.fence("a", "b")
        self.ends: dict[str, tuple[int, int]] = {}
        self.silent = self.starting = self.diverged = self.refusing = ""

    def start(self, name: str, end: tuple[int, int] = (0, 0), **options: int) -> None:
        self.ends[name] = end
        self.meta.restart(name, *[end] * PARTITIONS, **options)

    def report(self, seeds: str, timeout: float) -> ClusterReport:
        table, client = self.meta.table, ClientCore(["a:7700"], None, random.Random(1), 0.0)
        client.receive("a:7700", TableRows(CLUSTER, 0, 0, table.version, table.to_wire()), 0.0)
        cluster = cluster_info(client)
        statuses: dict[str, Any] = {self.diverged: {"diverged_partitions": "partition 3"}}
        statuses[self.refusing] = {"shut_out": "node c at old:7701 is shut out"}
        return ClusterReport(
            cluster, tuple(NodeReport(row.name, row, statuses.get(row.name, {})) for row in cluster.nodes)
        )

    def log_ends(self, name: str, timeout: float) -> LogEnds:
        if name == self.silent:
            raise NoRoute(f"no reply from {name}")
        incarnation = 0 if name == self.starting else self.meta.incarnation(name)
        return LogEnds(CLUSTER, incarnation, 0, 1, tuple((number, *self.ends[name]) for number in range(PARTITIONS)))

    def send(self, seeds: str, command: tuple[Any, ...], timeout: float) -> AdminReply:
        return AdminReply(b"", 0, 0, 0, *self.meta.do(*command))

    def survivors(self) -> set[str]:
        return {row.survivor for row in self.meta.table.partitions}


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes()
    monkeypatch.setattr(recover, "fetch_for_decision", nodes.report)
    monkeypatch.setattr(recover, "send_command", nodes.send)
    monkeypatch.setattr(requests, "ask_log_ends", nodes.log_ends)
    return nodes


@pytest.fixture
def gimmal(capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(capsys)


@pytest.mark.parametrize("fate", ["damaged", "emptied", "given up"])
def test_a_replica_that_was_out_of_sync_is_kept_if_it_has_the_most_writes(
    nodes: Nodes, gimmal: Shell, fate: str
) -> None:
    nodes.start("c", (1, 1_000))
    for name in "ab":
        if fate == "damaged":
            nodes.start(name, (1, 5), state=DAMAGED)
        elif fate == "emptied":
            nodes.meta.register(name, process=2)
            nodes.ends[name] = 0, 0
        else:
            nodes.meta.do(*commands.set_weight_command(name, 0, accepts_fewer_replicas=True))
    status, output, _ = gimmal("recover")
    line, advice = output.splitlines()
    assert (status, nodes.survivors()) == (1, {""})
    assert line.endswith("c may lack the last writes")
    assert advice.endswith("gimmal recover --accept-loss")
    assert gimmal("recover", "--accept-loss")[0] == 0
    assert nodes.survivors() == {"c"}
    assert gimmal("recover") == (0, "no partition is lost\n", "")


@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
@pytest.mark.parametrize("line", ["recover --accept-loss", "unsafe-elect 0 c"])
@pytest.mark.parametrize(("option", "answer"), [("", "y\n"), ("--yes", "n\n")])
def test_in_a_terminal_a_loss_needs_confirmation(
    nodes: Nodes, line: str, option: str, answer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recover, "fetch_cluster", lambda seeds, timeout: nodes.report(seeds, timeout).cluster)
    nodes.start("c", (1, 1_000))
    for name in "ab":
        nodes.start(name, (1, 5), state=DAMAGED)
    status, screen = run_in_terminal(f"{line} --seeds a:7700", answer="n\n")
    assert (status, nodes.survivors()) == (1, {""})
    assert f"cluster: {CLUSTER.hex()} (a, b, c) at a:7700" in screen.partition(QUESTION)[0]
    assert run_in_terminal(f"{line} --seeds a:7700 {option}", answer=answer)[0] == 0
    assert "c" in nodes.survivors()


def test_a_later_epoch_counts_more_and_equal_replicas_share_the_leaderships(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start("c", (1, 1_000))
    for name in "ab":
        nodes.start(name, (2, 5), state=DAMAGED)
    assert gimmal.json("recover", "--accept-loss")[1]["started"] == PARTITIONS
    assert nodes.survivors() == {"a", "b"}


def test_no_loss_is_expected_if_a_replica_that_was_in_sync_has_returned(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start("b", (1, 9))
    assert gimmal("recover")[1].splitlines()[0] == (
        "512 partitions without a leader (0, 1, 2, 3, 4, 5, 6, 7, ...): waiting for a; "
        "b was in sync and has returned, so no loss is to be expected"
    )


def test_a_missing_data_directory_is_named_before_the_last_log_is_trusted(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start("b", (1, 9))
    nodes.start("c", (1, 5))
    nodes.meta.register("a", process=2, stores_replicas=True)
    nodes.ends["a"] = 0, 0
    line, advice = gimmal("recover")[1].splitlines()
    assert "has started without its data (empty: a); the log on b looks complete, but" in line
    assert advice.startswith("If a node has started without its data directory, restart it with that")
    assert gimmal("recover", "--accept-loss")[0] == 0
    assert nodes.survivors() == {"b"}


@pytest.mark.parametrize("fault", ["silent", "starting"])
def test_nothing_changes_if_a_live_replica_cannot_be_compared(nodes: Nodes, gimmal: Shell, fault: str) -> None:
    nodes.start("a", state=DAMAGED)
    nodes.start("c", (1, 1_000))
    setattr(nodes, fault, "c")
    assert gimmal("recover", "--accept-loss")[0] == 1
    assert nodes.survivors() == {""}


def test_partitions_without_a_live_node_stay_as_they_are(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start("a", (1, 9))
    nodes.meta.fence("a")
    status, _, errors = gimmal("recover", "--accept-loss")
    assert (status, nodes.survivors()) == (1, {""})
    assert "waiting for a and b; no node with a replica is alive" in errors


@pytest.mark.parametrize("words", [(), ("--accept-loss",)])
def test_partitions_that_wait_for_failed_nodes_are_reported_and_not_changed(
    nodes: Nodes, gimmal: Shell, words: tuple[str, ...]
) -> None:
    nodes.start("c", (1, 1_000))
    status, output, errors = gimmal("recover", *words)
    assert (status, nodes.survivors()) == (1, {""})
    assert (output + errors).startswith("512 partitions without a leader")
    assert "gimmal forget" in output + errors


@pytest.mark.parametrize("words", [(), ("--accept-loss",)])
def test_diverged_replicas_are_reported_with_disaster_recovery(
    nodes: Nodes, gimmal: Shell, words: tuple[str, ...]
) -> None:
    nodes.meta.unfence("a")
    nodes.diverged = "b"
    status, output, errors = gimmal("recover", *words)
    assert status == 1
    assert "confirmed writes of b in partition 3" in output + errors
    assert SEE_DISASTER_RECOVERY in output + errors


def test_a_node_that_is_shut_out_is_reported(nodes: Nodes, gimmal: Shell) -> None:
    nodes.meta.unfence("a")
    nodes.refusing = "a"
    status, output, _ = gimmal("recover")
    assert status == 1
    assert "node c at old:7701 is shut out" in output


def test_a_node_reports_the_ends_of_its_logs() -> None:
    plane = new_core()
    execute(plane, set_(b"k"))
    reply = reply_to(plane, FetchLogEnds(b"", 0, 0, 0))
    assert isinstance(reply, LogEnds)
    assert reply.ends == tuple((number, 1, 2 + (number == home(set_(b"k")))) for number in range(4))
