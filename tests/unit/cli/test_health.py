"""`gimmal health`, with and without `--in-sync`, and the rules of the probes."""

import json
from pathlib import Path
from typing import Any

import pytest

from gimmal.admin import requests
from gimmal.admin.readiness import why_not_in_sync, why_not_ready
from gimmal.cli import main
from gimmal.errors import SEE_DISASTER_RECOVERY
from tests.harness.cluster.data_planes import DataPlanes

FACTS: dict[str, int | str] = {
    "name": "n1",
    "state": "serving",
    "why": "",
    "has_lease": 1,
    "has_meta_leader": 1,
    "cluster": "c0",
    "voters": 3,
    "voters_lacking": 0,
    "voters_reachable": 2,
    "table_version": 7,
    "lacks_only_slow_nodes": 0,
    "partitions_under_replicated": 0,
}


def health(monkeypatch: pytest.MonkeyPatch, *flags: str, **facts: Any) -> int:
    monkeypatch.setattr(requests, "ask_status", lambda *_: {**FACTS, **facts})
    return main(["health", *flags])


def test_a_serving_node_is_healthy(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert health(monkeypatch) == 0
    assert health(monkeypatch, partitions_under_replicated=3) == 0, "a node that catches up is serving"
    assert health(monkeypatch, state="joining", why="it waits") == 1
    assert capsys.readouterr().out.endswith("joining (it waits)\n")


@pytest.mark.parametrize(
    ("facts", "first"),
    [
        ({}, "no lease: the leader of the meta group has not granted one"),
        ({"has_meta_leader": 0}, "no leader of the meta group: 2 of 3 voters reachable"),
        ({"has_meta_leader": 0, "voters": 4}, "no majority: 2 of 4 voters reachable"),
        ({"has_meta_leader": 0, "voters_reachable": 0, "state": "loading"}, "no lease: the stored replicas"),
    ],
)
def test_a_node_without_a_lease_is_only_live(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], facts: dict[str, Any], first: str
) -> None:
    assert health(monkeypatch, has_lease=0, **facts) == 1
    assert capsys.readouterr().out.startswith(first)
    assert health(monkeypatch, "--live", has_lease=0, **facts) == 0
    assert health(monkeypatch, "--live", "--in-sync") == 2


def test_with_in_sync_the_node_may_be_stopped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert health(monkeypatch, "--in-sync") == 0
    assert health(monkeypatch, "--in-sync", partitions_under_replicated=3) == 1
    assert capsys.readouterr().out.endswith("serving, 3 of its partitions lack an in-sync replica\n")
    assert health(monkeypatch, "--in-sync", "--json", partitions_under_replicated=3) == 1
    assert json.loads(capsys.readouterr().out)["healthy"] is False
    assert health(monkeypatch, "--in-sync", state="joining", partitions_under_replicated=3) == 1
    assert capsys.readouterr().out.endswith(": joining\n"), "it has no partitions yet"


def test_a_missing_replica_affects_a_partition_on_any_node() -> None:
    planes = DataPlanes()

    def lacking() -> list[int | str]:
        return [planes[name].status()["partitions_under_replicated"] for name in ("n1", "n2", "n3")]

    assert lacking() == [0, 0, 0]
    planes.change(in_sync=planes.in_sync("n1", "n2"))
    planes.adopt()
    assert lacking() == [4, 4, 4], "n1 and n2 have all data, but none of the three may be stopped"


def test_only_the_node_that_is_behind_is_not_ready() -> None:
    planes = DataPlanes()
    planes.change(in_sync=planes.in_sync("n1", "n2"))
    planes.adopt()
    statuses = [FACTS | planes[name].status() for name in ("n1", "n2", "n3")]
    assert list(map(why_not_ready, statuses)) == ["", "", "serving, 4 of its replicas are not in sync"]
    assert all(map(why_not_in_sync, statuses))


def test_the_probe_of_one_node_does_not_advise_to_stop_all() -> None:
    facts = FACTS | {"has_lease": 0, "has_meta_leader": 0, "voters_reachable": 1}
    problem = why_not_ready(facts | {"voters_missing": "n2,n3"})
    assert problem.startswith("no majority")
    assert "n2" not in problem, "a probe needs no password"
    assert SEE_DISASTER_RECOVERY not in problem


def test_the_file_of_the_node_has_the_address_and_the_key(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    asked = []

    def ask_status(address: str, timeout: float, key: Any) -> dict[str, int | str]:
        asked.append((address, key.name))
        return FACTS

    monkeypatch.setattr(requests, "ask_status", ask_status)
    monkeypatch.chdir(tmp_path)
    assert main(["auth", "new", "cluster"]) == main(["auth", "new", "ops", "--admin"]) == 0
    # Only with the flags --advertise and --data-dir would a node accept this file.
    Path("node.toml").write_text('listen = "[::]:7710"\nfsync = "interval"\ncluster_key_file = "cluster.key"\n')
    assert main(["health", "--config=node.toml"]) == 0
    monkeypatch.setenv("GIMMAL_KEY_FILE", "ops.key")
    assert main(["health", "--config=node.toml", "--node=127.0.0.1:7700"]) == 0
    assert main(["health", "--config=missing.toml"]) == 2
    assert asked == [("127.0.0.1:7710", "cluster"), ("127.0.0.1:7700", "ops")]
