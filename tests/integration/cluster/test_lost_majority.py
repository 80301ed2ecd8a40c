"""What clients, commands, probes and the log say when two of three real nodes are killed."""

from pathlib import Path

import pytest

from gimmal.errors import SEE_DISASTER_RECOVERY, SEE_STATUS, GimmalError
from gimmal.testing import LocalCluster
from tests.integration.monitoring.http_client import fetch, metric
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until


@pytest.mark.slow
def test_each_error_points_to_disaster_recovery(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    gimmal = Shell(capsys)
    with LocalCluster(3, partitions=8, http=True) as cluster, cluster.connect(timeout=30) as db:
        url, seeds = cluster.urls["n1"], ("--seeds", cluster.addresses["n1"], "--timeout", "2")
        keys = {cluster.leader_of(f"key{number}"): f"key{number}" for number in range(40)}.values()
        db.set_many(dict.fromkeys(keys, 1))
        cluster.kill("n2", "n3")
        wait_until(lambda: fetch(url, "/readyz")[1].startswith("no majority: 1 of 3 voters"), "n1 has no majority")
        assert [fetch(url, path)[0] for path in ("/readyz", "/healthz")] == [503, 200]
        wait_until(lambda: metric(url, "serving") == metric(url, "ready") == 0, "the metrics show the outage")
        wait_until(lambda: "no majority: 1 of 3 voters" in fetch(url, "/api/cluster")[1], "the page shows the outage")
        # A client notices that a node is down when it asks that node for the table. It asks one node after the other.
        timeout_s = 5.0
        for key in keys:
            for call, arguments in ((db.get, ()), (db.set, (2,))):
                with pytest.raises(GimmalError) as caught:
                    call(key, *arguments, timeout=timeout_s)
                timeout_s = 1.0
                text = str(caught.value)
                assert ("gimmal status" in text, SEE_DISASTER_RECOVERY in text) == (True, False), text
        for words in (("backup", str(tmp_path / "backup")), ("count",), ("drain", "n1"), ("rebalance", "--pause")):
            status, _, error = gimmal(*words, *seeds)
            assert (status, "gimmal status" in error or SEE_DISASTER_RECOVERY in error) == (1, True), error
        assert "the result is unknown" in error
        assert "NoRoute" in gimmal("rebalance", "--pause", "--seeds", "127.0.0.1:1", "--timeout", "0.2")[2]


@pytest.mark.slow
def test_survivors_that_restart_say_the_same(capsys: pytest.CaptureFixture[str]) -> None:
    gimmal = Shell(capsys)
    with LocalCluster(4, partitions=8, data_dir=True) as cluster:
        with cluster.connect(timeout=30) as db:
            voters = db.cluster().voters
        (other,) = set(cluster.names) - set(voters)
        cluster.kill(*cluster.names)
        for name in (other, voters[0]):  # a node without a vote has no cluster table after a restart
            cluster.start(name)
            address = cluster.addresses[name]
            wait_until(lambda: gimmal("health", "--node", address)[1].startswith("no majority"), "it has loaded")  # noqa: B023
            for words in (("status",), ("doctor",), ("recover",), ("get", "key"), ("rebalance", "--pause")):
                status, output, error = gimmal(*words, "--seeds", address, "--timeout", "2")
                advice = SEE_STATUS if words[0] in ("get", "rebalance") else SEE_DISASTER_RECOVERY
                assert (status, advice in (output or error).splitlines()[0]) == (1, True), (name, output, error)
