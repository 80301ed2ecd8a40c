"""The commands of operators without a majority of the voters, on whole nodes in simulated time."""

import random
import threading
from collections.abc import Sequence

import pytest

from gimmal.admin import report, requests
from gimmal.admin.readiness import is_serving, risk_of_stopping
from gimmal.client.cluster_info import Cluster, cluster_info
from gimmal.client.core.machine import ClientCore
from gimmal.cluster.meta.command_table import Outcome
from gimmal.errors import SEE_DISASTER_RECOVERY, GimmalError, NoRoute, OperationTimeout
from gimmal.types import NodeStatus
from gimmal.wire.messages import AdminReply, TableRows
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S
from tests.transcripts.nodes_stage import Stage

CHECKS = [("health",), ("health", "--in-sync"), ("status",), ("doctor",), ("recover",), ("recover", "--accept-loss")]


class Nodes:
    """Simulated nodes that reply to the requests of the command line."""

    def __init__(self) -> None:
        self.stage = Stage()
        self.moved: dict[str, str] = {}  # the node at a host that the cluster table does not name for it; "" for none

    def do(self, *lines: str) -> list[str]:
        return [text for line in lines for text in self.stage.perform(line.split()[0], line.split()[1:])]

    def start(self, count: int) -> None:
        self.do("replicas 3", *(f"start n{number} expect 3 join n1 n2 n3" for number in (1, 2, 3)), "run 5")
        self.do(*(f"start n{number} join n1" for number in range(4, count + 1)), "run 10")

    def name_at(self, address: str) -> str:
        host = address.partition(":")[0]
        return self.moved.get(host, host)

    def status(self, address: str, timeout: float = 0.0, key: object = None) -> NodeStatus:
        return self.stage.processes[self.name_at(address)].core.status(self.stage.instant())

    def statuses(self, addresses: Sequence[str], timeout: float) -> dict[str, NodeStatus]:
        return {one: self.status(one) for one in addresses if self.name_at(one) in self.stage.processes}

    def cluster(self, address: str, timeout: float) -> Cluster:
        table = self.stage.processes[self.name_at(address)].core.control.table
        assert table is not None
        client = ClientCore([address], None, random.Random(1), 0.0)
        client.receive(address, TableRows(table.cluster, 0, 0, table.version, table.to_wire()), 0.0)
        return cluster_info(client)


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes()
    monkeypatch.setenv("GIMMAL_URL", "n1:7700")
    monkeypatch.setenv("GIMMAL_CLIENT", "n1:7700")
    monkeypatch.setattr(requests, "ask_status", nodes.status)
    monkeypatch.setattr(report, "_fetch_status", nodes.statuses)
    for module in ("admin.report", "cli.admin.nodes"):
        monkeypatch.setattr(f"gimmal.{module}.fetch_cluster", nodes.cluster)
    return nodes


@pytest.fixture
def gimmal(capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(capsys)


def first_line(gimmal: Shell, *words: str) -> tuple[int, str]:
    status, output, errors = gimmal(*words)
    return status, (output or errors).splitlines()[0]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "cut"])
def test_all_checks_name_a_lost_majority_first(nodes: Nodes, gimmal: Shell, fault: str) -> None:
    nodes.start(3)
    nodes.do(f"{fault} n2", f"{fault} n3", "run 10")
    for words in (*CHECKS, ("forget", "n2")):
        status, line = first_line(gimmal, *words)
        assert (status, line.startswith("no majority: 1 of 3 voters"), line.endswith(SEE_DISASTER_RECOVERY)) == (
            1,
            True,
            True,
        ), words
    assert "Start n2, n3, or repair" in line
    for command in ("health", "status", "doctor", "recover"):
        assert gimmal.json(command)[1]["outage"] == line
    assert "serving" not in gimmal("status")[1] + gimmal("health")[1]
    assert gimmal("health", "--live")[0] == 0


@pytest.mark.slow
def test_the_checks_succeed_when_the_majority_is_back(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(3)
    nodes.do("cut n2", "cut n3", "run 10", "heal", "run 20")
    assert [gimmal(*words)[0] for words in CHECKS] == [0] * len(CHECKS)


@pytest.mark.slow
def test_empty_nodes_with_the_names_of_lost_voters_do_not_count(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(3)
    nodes.do("kill n2", "kill n3", *(f"start {name} expect 3 join n1 n2 n3" for name in ("n2", "n3")), "run 15")
    status, output, _ = gimmal("doctor")
    assert (status, output.startswith("no majority: 1 of 3 voters")) == (1, True)
    assert "n2 is not registered, and counts as lost\nn3 is not registered, and counts as lost\n" in output


@pytest.mark.slow
@pytest.mark.parametrize("host", ["new", "n2"])
def test_a_node_at_a_new_address_reports_the_lost_majority(nodes: Nodes, gimmal: Shell, host: str) -> None:
    nodes.start(3)
    nodes.do("kill n2", "kill n3", "run 10")
    nodes.moved = {"n1": "", host: "n1"}
    for command in ("status", "doctor", "recover"):
        status, line = first_line(gimmal, command, "--seeds", host)
        assert (status, line.startswith("no majority: 1 of 3 voters")) == (1, True), command
    rows = [line.split()[:3] for line in gimmal("status", "--seeds", host)[1].splitlines()]
    assert ["n1", f"{host}:7700", "no-lease"] in rows


@pytest.mark.slow
def test_a_node_without_a_vote_counts_the_voters_that_it_reaches(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(4)
    nodes.do("kill n2", "kill n3", "run 10")
    assert first_line(gimmal, "health", "--node", "n4:7700")[1].startswith("no majority: 1 of 3 voters")


@pytest.mark.slow
def test_a_node_that_cannot_receive_is_not_healthy_in_an_available_cluster(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(3)
    nodes.do("cut n2->n1 n3->n1", "run 10")
    assert (gimmal("health")[0], gimmal("health", "--node", "n2:7700")[0], gimmal("status")[0]) == (1, 0, 0)


@pytest.mark.slow
def test_status_fails_until_a_leader_that_cannot_receive_is_fenced(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(3)
    name = next(name for name in ("n1", "n2") if nodes.status(name)["meta_role"] != "leader")
    nodes.do(*(f"cut {other}->{name}" for other in ("n1", "n2", "n3")), "run 1.1")
    status, output, _ = gimmal("status")
    assert (status, f"cannot be written: the leader {name} has no lease" in output) == (1, True)
    nodes.do("run 1.5")
    assert gimmal("status")[0] == 0


@pytest.mark.slow
def test_no_voter_may_be_stopped_while_another_one_lacks_the_log(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(3)
    leader, other, behind = sorted(("n1", "n2", "n3"), key=lambda name: nodes.status(name)["meta_role"])
    nodes.do(f"lose AppendReply {behind}->{leader}", "run 3")
    status, output, _ = gimmal("health", "--in-sync", "--node", f"{other}:7700")
    assert (status, output.endswith("is missing on 1 of its voters\n")) == (1, True)
    status, output, _ = gimmal("doctor")
    assert (status, output.splitlines()[-1]) == (1, f"do not stop {', '.join(sorted((leader, other)))}")
    assert f"{behind} votes, but lacks part of the meta group's log" in output


@pytest.mark.slow
def test_a_node_without_its_journal_is_in_sync_only_when_it_votes_again(nodes: Nodes, gimmal: Shell) -> None:
    nodes.start(3)
    nodes.do("kill n3", "run 1", "start n3 join n1")
    for _ in range(1_000):
        nodes.do("run 0.02")
        status = nodes.status("n1")
        if is_serving(status) and not risk_of_stopping(status):
            break
    assert nodes.status("n3")["meta_role"] == "voter"
    assert gimmal("health", "--in-sync")[0] == 0


@pytest.mark.parametrize(
    ("result", "kind"),
    [
        (AdminReply(b"", 0, 0, 0, int(Outcome.UNDECIDED), 0, "no reply from the leader"), "OperationTimeout"),
        (OperationTimeout("no reply from n1:7700", maybe_applied=True), "OperationTimeout"),
        (NoRoute("no reply from n1:7700"), "NoRoute"),
    ],
)
def test_a_command_that_was_sent_and_not_decided_has_an_unknown_result(
    monkeypatch: pytest.MonkeyPatch, gimmal: Shell, result: AdminReply | GimmalError, kind: str
) -> None:
    def send(*_: object, **options: object) -> AdminReply:
        if isinstance(result, GimmalError):
            raise result
        return result

    monkeypatch.setattr(requests, "send_admin_command", send)
    monkeypatch.setattr(requests, "ask_status", lambda *_: {})
    status, error = gimmal.json("rebalance", "--pause", "--seeds", "n1:7700")
    assert (status, error["error"]) == (1, kind)
    assert ("the result is unknown" in error["message"]) == (kind != "NoRoute")
    assert SEE_DISASTER_RECOVERY not in error["message"], "a missing reply does not show that the cluster is down"


def test_the_search_behind_a_silent_seed_does_not_wait_for_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    has_searched = threading.Event()

    def search(seeds: Sequence[str], timeout: float) -> list[str]:
        has_searched.set()
        return []

    def stay_silent(addresses: Sequence[str], timeout: float) -> dict[str, NodeStatus]:
        assert has_searched.wait(timeout)
        return {}

    monkeypatch.setattr(report, "nodes_behind", search)
    monkeypatch.setattr(report, "_fetch_status", stay_silent)
    with pytest.raises(NoRoute, match="no node replied"):
        report.fetch_report(("127.0.0.1:1",), PATIENCE_S)


@pytest.mark.slow
def test_preflight_refuses_a_restart_while_a_node_is_down(nodes: Nodes, gimmal: Shell) -> None:
    rollback = "preflight", "--only-removals", "--keep=n1", "--keep=n2", "--keep=n3"
    nodes.start(3)
    assert gimmal("preflight")[0] == 0
    nodes.do("kill n3")
    assert first_line(gimmal, "preflight") == (1, "the change must not begin: n3 is unreachable")
    nodes.do("run 10")
    assert first_line(gimmal, "preflight") == (1, "the change must not begin: n3 is down")
    assert gimmal(*rollback)[0] == 0
    nodes.do("kill n2", "run 10")
    assert gimmal(*rollback)[0] == 1, "without a majority, the cluster table may lack nodes"
