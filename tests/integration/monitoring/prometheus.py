"""Runs a real Prometheus with the project's alert rules."""

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster
from gimmal.testing.local_cluster import HTTP_PASSWORD
from tests.doc_pages import ROOT
from tests.integration.monitoring.http_client import fetch

RULES_FILE = ROOT / "compose" / "kubernetes" / "gimmal" / "alerts.yaml"


def program(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed: apt-get install prometheus")
    return found


@contextmanager
def prometheus(cluster: LocalCluster, directory: Path, interval_by_job: Mapping[str, str]) -> Iterator[str]:
    """Run a Prometheus that scrapes the nodes, and yield its URL."""
    write_targets(cluster, directory)
    nodes = {
        "file_sd_configs": [{"files": [str(directory / "targets.json")], "refresh_interval": "5s"}],
        "basic_auth": {"username": "prometheus", "password": HTTP_PASSWORD},
    }
    jobs = [{"job_name": job, "scrape_interval": interval, **nodes} for job, interval in interval_by_job.items()]
    (directory / "prometheus.yml").write_text(json.dumps({"rule_files": [str(RULES_FILE)], "scrape_configs": jobs}))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with subprocess.Popen([program("prometheus"), *flags], cwd=directory) as process:
        try:
            yield f"http://{address}"
        finally:
            process.kill()


def write_targets(cluster: LocalCluster, directory: Path) -> None:
    """Tell the Prometheus in a directory which nodes there are now. The label `instance` has their names."""
    targets = [
        {"targets": [url.removeprefix("http://")], "labels": {"instance": name}} for name, url in cluster.urls.items()
    ]
    (directory / "targets.json").write_text(json.dumps(targets))


def query(url: str, expression: str) -> list[dict[str, Any]]:
    """Return the labels of each series of the result; none while Prometheus starts."""
    try:
        status, text = fetch(url, f"/api/v1/query?{urlencode({'query': expression})}")
    except ConnectionError:
        return []
    if status == 503:
        return []
    return [series["metric"] for series in json.loads(text)["data"]["result"]]
