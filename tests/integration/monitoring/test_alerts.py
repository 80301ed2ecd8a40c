"""The alert rules, with real nodes and a real Prometheus."""

import json
import re
import subprocess
import time
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from gimmal.testing import LocalCluster
from tests.integration.monitoring.http_client import fetch
from tests.integration.monitoring.prometheus import RULES_FILE, program, prometheus, query
from tests.integration.waiting import wait_until

RULES = [rule for group in yaml.safe_load(RULES_FILE.read_text(encoding="utf-8"))["groups"] for rule in group["rules"]]
SCRAPE_INTERVAL_BY_JOB = {"gimmal": "15s", "gimmal-often": "1s"}
"""The longest documented interval delays an alert most. The short one sees each step of a restart."""


def test_each_metric_and_label_value_of_the_rules_exists() -> None:
    with LocalCluster(1, partitions=4, http=True, data_dir=True) as cluster:
        with cluster.connect() as db:
            db.queue("events", retention=60, log_only=True).produce(1)
        _, text = fetch(cluster.urls["n1"], "/metrics")
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    expressions = " ".join(rule["expr"] for rule in RULES)
    assert set(re.findall(r"(?:gimmal|process)_\w+", expressions)) <= {sample.name for sample in samples}
    reasons = {reason for choice in re.findall(r'reason=~"(.*?)"', expressions) for reason in choice.split("|")}
    assert reasons <= {sample.labels.get("reason") for sample in samples}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("series", "expected"),
    [
        ({}, {"GimmalNotScraped"}),
        ({"gimmal_memory_kept_percent{%s}": 80}, {"GimmalNotScraped", "GimmalMemoryNearlyFull"}),
        ({"process_resident_memory_bytes{%s}": 70, "gimmal_process_limit_bytes{%s}": 100}, {"GimmalNotScraped"}),
        (
            {"process_resident_memory_bytes{%s}": 97, "gimmal_process_limit_bytes{%s}": 100},
            {"GimmalNotScraped", "GimmalProcessNearMemoryLimit"},
        ),
        ({"gimmal_slow{%s}": 1, "gimmal_node_latency_seconds{%s}": 0}, {"GimmalNotScraped", "GimmalSlowNode"}),
        ({"gimmal_files_missing{%s}": 1}, {"GimmalNotScraped", "GimmalFilesMissing"}),
        ({"gimmal_zones_at_risk{%s}": 1}, {"GimmalNotScraped", "GimmalZonesAtRisk"}),
        ({"up{%s}": 0}, {"GimmalClusterDown", "GimmalNodeDown"}),
        ({"up{%s}": 1, 'gimmal_node_info{%s,cluster_id=""}': 1, "gimmal_has_lease{%s}": 0}, {"GimmalClusterDown"}),
        ({"up{%s}": 1, 'gimmal_node_info{%s,cluster_id="a"}': 1, "gimmal_has_lease{%s}": 1}, set()),
        (
            {"up{%s}": 1, 'gimmal_node_info{%s,cluster_id="a"}': 1, "gimmal_has_lease{%s}": 1}
            | {'gimmal_node_info{%s2,cluster_id="b"}': 1, "gimmal_has_lease{%s2}": 0},
            {"GimmalNoMajority", "GimmalSeveralClusters"},
        ),
    ],
)
def test_alerts_fire_also_if_no_node_reports(series: dict[str, int], expected: set[str], tmp_path: Path) -> None:
    labelled = {
        name.replace("%s2", 'job="gimmal",instance="b"').replace("%s", 'job="gimmal",instance="a"'): value
        for name, value in series.items()
    }
    check_alerts({name: f"{value}+0x30" for name, value in labelled.items()}, expected, "6m", tmp_path)


@pytest.mark.slow
def test_queue_alerts_fire_for_jobs_that_fail_or_wait(tmp_path: Path) -> None:
    def series(metric: str, instance: str = "a") -> str:
        return f'gimmal_queue_{metric}{{job="gimmal",instance="{instance}",queue="q",group="default",shard="0"}}'

    old = {series("oldest_age_seconds"): "0+15x120", series("completed_total"): "0+0x120"}
    waiting = {series("pending"): "5+0x120", series("consumers"): "0+0x120"}
    audit = {series("completed_total").replace("default", "audit"): "0+1x120"}
    cases: list[tuple[dict[str, str], set[str]]] = [
        (waiting | audit | {series("completed_total"): "0+0x120"}, {"GimmalNoConsumers", "GimmalUnreadDefaultGroup"}),
        (waiting | audit | {series("completed_total"): "1+0x120"}, {"GimmalNoConsumers"}),
        ({series("dead_letters"): "3+0x100 4+0x20"}, {"GimmalNewDeadLetters"}),
        ({series("dead_letters"): "_x100 1+0x20"}, {"GimmalNewDeadLetters"}),
        ({series("dead_letters"): "3+0x100 stale", series("dead_letters", "b"): "_x104 3+0x20"}, set()),
        ({series("retrying"): "1 1 0 " * 41, series("redelivered_total"): "0+1x120"}, {"GimmalJobsKeepFailing"}),
        ({series("retrying"): "0+1x120"}, {"GimmalJobsKeepFailing"}),
        ({series("retrying"): "0+0x60 1+0x60", series("redelivered_total"): "7+0x120"}, set()),
        ({series("retrying"): "1+0x100 0+0x20", series("delayed"): "9+0x120"}, set()),
        (waiting, {"GimmalNoConsumers"}),
        (waiting | {series("consumers", "b"): "1+0x120"}, set()),
        (waiting | {series("paused"): "1+0x120"}, set()),
        (old, {"GimmalOldMessages"}),
        (old | {series("paused"): "1+0x120"}, set()),
        (old | {series("log_only"): "1+0x120"}, set()),
    ]
    for values, expected in cases:
        check_alerts(values, {"GimmalNotScraped", *expected}, "30m", tmp_path)


def check_alerts(series: dict[str, str], expected: set[str], after: str, tmp_path: Path) -> None:
    """Check which alerts are active after some time. The values of each series are in the notation of promtool."""
    samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in expected]
    test = {
        "interval": "15s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": "count by (alertname) (ALERTS)", "eval_time": after, "exp_samples": samples}],
    }
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": [str(RULES_FILE)], "tests": [test]}))
    command = [program("promtool"), "test", "rules", "test.yaml"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_alerts_are_silent_in_a_rolling_restart_and_fire_without_a_majority(tmp_path: Path) -> None:
    with (
        LocalCluster(3, partitions=16, http=True, data_dir=True) as cluster,
        prometheus(cluster, tmp_path, SCRAPE_INTERVAL_BY_JOB) as url,
    ):

        def wait_for_scrapes() -> None:
            ready = f"gimmal_ready == 1 and timestamp(gimmal_ready) > {time.time()}"
            wait_until(lambda: len(query(url, ready)) == 3 * len(SCRAPE_INTERVAL_BY_JOB), "all nodes are scraped", 90)

        wait_for_scrapes()
        for name in cluster.names:
            cluster.stop(name)
            wait_until(lambda: bool(query(url, "up == 0")), "Prometheus has missed the node")
            cluster.start(name)
            cluster.wait_healthy()
            wait_until(lambda: all(fetch(one, "/syncz")[0] == 200 for one in cluster.urls.values()), "all are ready")
            wait_until(lambda: not query(url, "up == 0"), "Prometheus has found the node")
        wait_for_scrapes()
        assert query(url, 'count_over_time(ALERTS{alertstate="firing"}[1h])') == []

        cluster.kill("n2", "n3")
        firing = 'ALERTS{alertname="GimmalNoMajority",alertstate="firing"}'
        wait_until(lambda: len(query(url, firing)) == len(SCRAPE_INTERVAL_BY_JOB), "the alert fires", 60)
