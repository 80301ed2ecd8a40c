"""A real node with a slow disk is named and leaves the in-sync sets, until the cluster needs it again."""

import json

import pytest

from gimmal.admin.redundancy import notes
from gimmal.admin.report import fetch_report
from gimmal.testing import LocalCluster
from tests.integration.monitoring.http_client import fetch
from tests.integration.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_slow_node_is_named_and_no_write_is_lost_if_another_one_is_killed() -> None:
    with LocalCluster(partitions=8, data_dir=True, http=True) as cluster, cluster.connect(timeout=60.0) as client:
        confirmed: dict[str, int] = {}

        def write() -> None:
            values = {f"key:{number}": number for number in range(len(confirmed), len(confirmed) + 16)}
            client.set_many(values)
            confirmed.update(values)

        def is_excluded() -> bool:
            write()
            is_out = all({*row.in_sync} == {"n1", "n2"} for row in client.cluster().partitions)
            return is_out and "node n3 is slow" in cluster.logs("n3")

        def readiness() -> list[int]:
            write()
            return [fetch(url, path)[0] for path in ("/readyz", "/syncz") for url in cluster.urls.values()]

        cluster.slow_disk("n3", 0.2)
        wait_until(is_excluded, "n3 has left the in-sync sets")
        assert "\ngimmal_slow 1\n" in fetch(cluster.urls["n3"], "/metrics")[1]
        report = fetch_report(tuple(cluster.addresses.values()), 30.0)
        assert any(text.startswith("node n3 is slow") for text in notes(report))
        write()
        *_, shown = json.loads(fetch(cluster.urls["n3"], "/api/cluster")[1])["nodes"]
        assert shown["state"] == "slow"
        wait_until(lambda: readiness() == [200, 200, 503] * 2, "only n3 is not ready")

        write()
        cluster.kill("n1")
        write()
        assert client.get_many(list(confirmed)) == confirmed
