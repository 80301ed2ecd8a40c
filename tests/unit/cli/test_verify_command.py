"""`gimmal verify` says which replicas it could not compare."""

import pytest

from gimmal.admin import comparison, requests
from gimmal.cli.admin import status
from gimmal.client.cluster_info import cluster_info
from tests.harness.cluster.replicated_network import Trio, three_replicas


def test_replicas_on_a_failed_node_do_not_count_as_equal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    trio = Trio(table=three_replicas(4))
    trio.become(trio.without("n3"))
    cluster = cluster_info(trio.connect().core)
    monkeypatch.setattr(status, "fetch_cluster", lambda *_: cluster)
    monkeypatch.setattr(requests, "ask_status_of", lambda *_: {})
    monkeypatch.setattr(comparison, "compare_replicas", lambda *_, **__: comparison.ReplicasReport(4, {}, {}))
    assert status.verify(seeds="h1:1") == 1
    assert capsys.readouterr().out.splitlines() == [
        "4 partitions: all replicas on running nodes are equal",
        "node n3 has failed, so its replicas were not compared",
    ]
