"""What `gimmal doctor` and the metric `zones_at_risk` say about the loss of a whole zone or host."""

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import pytest

from gimmal.admin.redundancy import zone_losses
from gimmal.cli.admin import status
from gimmal.client.cluster_info import PartitionInfo
from gimmal.cluster.failure_domains import domains_at_risk
from gimmal.cluster.table import REBALANCE_ALL, REBALANCE_NONE, REBALANCE_REPAIRS, Addresses
from tests.harness.cluster.meta_states import Meta
from tests.unit.cli.test_operations import cluster_of, node, partition, reported, run

SPREAD = ("adg", "beh", "cfi", "aei")
CROWDED = ("abg", "deh", "cfi", "aei")
THREE = "xxxyyyzzz"


class Layout(NamedTuple):
    """Nine nodes, a to i. `zones` and `hosts` have a letter for each; without `hosts`, each has its own."""

    zones: str = ""
    hosts: str = "abcdefghi"
    replicas: Sequence[str] = SPREAD
    voters: str = "abdeg"

    def places(self) -> list[tuple[str, str, Addresses]]:
        return [
            (name, self.zones[number : number + 1], Addresses(f"{host}:{number}0", f"{host}:{number}2"))
            for number, (name, host) in enumerate(zip("abcdefghi", self.hosts, strict=True))
        ]


Doctor = Callable[..., tuple[int, list[str]]]


@pytest.fixture
def doctor(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Doctor:
    def diagnose(layout: Layout, *flags: str) -> tuple[int, list[str]]:
        nodes = [
            node(name, zone=zone, addresses={"default": addresses}, role="voter" if name in layout.voters else "")
            for name, zone, addresses in layout.places()
        ]
        report = reported(cluster_of(*nodes, partitions=[partition(*names) for names in layout.replicas] * 9))
        monkeypatch.setattr(status, "fetch_report", lambda addresses, timeout: report)
        exit_status, lines, _ = run(capsys, "doctor", *flags)
        return exit_status, [" ".join(line.split()) for line in lines]

    return diagnose


def at_risk(layout: Layout) -> list[str]:
    table = Meta("abcdefghi", layout.replicas).table
    rows = tuple(
        row._replace(zone=zone, networks=(("default", addresses),))
        for row, (_, zone, addresses) in zip(table.nodes, layout.places(), strict=True)
    )
    voters = tuple(row.voter for row in rows if row.name in layout.voters)
    return [f"{domain.kind} {domain.name}" for domain in domains_at_risk(replace(table, nodes=rows, voters=voters))]


@pytest.mark.parametrize(
    ("layout", "risks", "row"),
    [
        (Layout(zones=THREE), [], "zone x 3 no no continues"),
        (Layout(zones=THREE, hosts="h" * 9), [], "zone x 3 no no continues"),
        (Layout(zones=THREE, voters="abcde"), ["zone x"], "zone x 3 no no no majority"),
        (Layout(zones=THREE, replicas=CROWDED), ["zone x", "zone y"], "zone y 3 9 partitions no continues"),
        (Layout(hosts=THREE), [], "host z 3 no no continues"),
        (Layout(hosts=THREE, replicas=("abc",)), ["host x"], "host x 3 9 partitions 9 partitions continues"),
        (Layout(hosts="xxcdefghi", replicas=CROWDED), ["host x"], "host x 2 9 partitions no continues"),
        # No placement could make these safe.
        (Layout(hosts="h" * 9), [], "host h 9 36 partitions 36 partitions no majority"),
        (Layout(zones="xxxxxxyyy"), [], "zone x 6 36 partitions no no majority"),
    ],
)
def test_only_a_loss_that_could_be_survived_is_a_fault(
    doctor: Doctor, layout: Layout, risks: list[str], row: str
) -> None:
    exit_status, lines = doctor(layout)
    assert row in lines
    assert exit_status == bool(risks)
    assert all(risk in lines[-1] for risk in risks)
    assert json.loads("".join(doctor(layout, "--json")[1]))["safe"] == (not risks)
    assert at_risk(layout) == risks


@pytest.mark.parametrize(
    ("layout", "text"),
    [
        (Layout(zones=THREE), "each node or zone may fail, one at a time"),
        (
            Layout(zones=THREE, voters="abcde"),
            "one at a time, but zone x must not fail as a whole: the cluster spreads",
        ),
        (Layout(hosts=THREE, voters="abcde"), "one at a time, but host x must not fail as a whole: start each node"),
        (Layout(hosts="h" * 9), "one at a time, but host h must not fail as a whole: to survive such a loss"),
    ],
)
def test_the_advice_fits_the_layout(doctor: Doctor, layout: Layout, text: str) -> None:
    *others, verdict = doctor(layout)[1]
    assert text in verdict
    assert "not fail" not in " ".join(others), "a verdict in two lines would seem to contradict itself"


def test_nodes_with_hosts_of_their_own_need_no_second_table(doctor: Doctor) -> None:
    exit_status, lines = doctor(Layout())
    assert (exit_status, lines[-1]) == (0, "each node may fail, one at a time")
    assert "zone or host" not in " ".join(lines)


_FIVE = partition(*"abdeg")


@pytest.mark.parametrize(
    ("row", "replication_factor", "rebalancing", "needed"),
    [
        pytest.param(_FIVE, 5, REBALANCE_ALL, "", id="no change"),
        pytest.param(_FIVE, 4, REBALANCE_ALL, "xy", id="fewer replicas"),
        pytest.param(partition(*"adg"), 4, REBALANCE_ALL, "xyz", id="more replicas"),
        pytest.param(partition(*"adg"), 4, REBALANCE_REPAIRS, "xyz", id="more replicas count as repairs"),
        pytest.param(partition(*"adg"), 4, REBALANCE_NONE, "", id="more replicas, but paused"),
        pytest.param(_FIVE, 4, REBALANCE_NONE, "", id="fewer replicas, but paused"),
        pytest.param(_FIVE, 4, REBALANCE_REPAIRS, "", id="fewer replicas, but only repairs"),
        pytest.param(replace(_FIVE, adding=("c",), removing=("g",)), 5, REBALANCE_ALL, "x", id="a move into one zone"),
        pytest.param(replace(_FIVE, adding=("h",), removing=("g",)), 5, REBALANCE_ALL, "", id="a harmless move"),
    ],
)
def test_a_zone_must_not_fail_if_the_coming_replicas_need_it(
    row: PartitionInfo, replication_factor: int, rebalancing: str, needed: str
) -> None:
    """Fifth replicas may be removed, or fourth ones come, while a zone shuts down."""
    nodes = [node(name, zone=zone) for name, zone in zip("abcdefghi", THREE, strict=True)]
    cluster = cluster_of(*nodes, partitions=[row])
    report = reported(replace(cluster, replication_factor=replication_factor, rebalancing=rebalancing))
    assert "".join(loss.name for loss in zone_losses(report) if loss.writes_refused) == needed
