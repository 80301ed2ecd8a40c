"""Reads how much memory the process of a node takes."""

import re
from pathlib import Path

from gimmal.testing import LocalCluster


def resident_mib(cluster: LocalCluster, name: str) -> int:
    status = Path(f"/proc/{cluster.pids[name]}/status").read_text(encoding="utf-8")
    return int(re.findall(r"VmRSS:\s+(\d+) kB", status)[0]) // 1024
