"""The TCL tests of Redis for lists, MULTI and scripts run on the gateway. Only those listed here find a difference."""

import fnmatch
import hashlib
import shutil
import subprocess
import sys
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import SUITES
from tests.contrib.gateway.gateway_process import gateway

pytestmark = [
    pytest.mark.on_request,
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not shutil.which("tclsh"), reason="needs: apt-get install tcl"),
]

VERSION = "7.0.15"
URL = f"http://deb.debian.org/debian/pool/main/r/redis/redis_{VERSION}.orig.tar.gz"
SHA256 = "4b1dc4ee6d622a09fff9c6777191209750fb5e5a725ef78ea012d6eef4c22982"

PASSED_MIN = {"unit/type/list": 218, "unit/multi": 23, "unit/scripting": 80}

_LATER = "a blocked move runs soon after the push, and not as a part of it"
DIFFERENT = {
    "*, LPUSH + DEL + SET should not awake blocked client": "a blocked pop ends when its key gets another type",
    "* with multiple blocked clients": "blocked clients are not served in a strict order",
    "Circular BRPOPLPUSH": _LATER,
    "Linked LMOVEs": _LATER,
    "PUSH resulting from BRPOPLPUSH affect WATCH": _LATER,
    "EVAL - Scripts can't run b* command": "a blocking command in a script is tried once",
    "EVAL - JSON smoke test": "cjson lacks some settings",
    "EVAL - cmsgpack pack/unpack smoke test": "a script may run for 5 seconds, which a busy machine exceeds here",
    "SCRIPTING FLUSH ASYNC": "INFO does not count scripts",
    "Script return recursive object": "a reply has at most 100 levels",
    "Script check unpack with massive arguments": "unpack returns at most 7,997 values",
    "Binary code loading failed": "there is no loadstring, so the error has another text",
}
"""Patterns for the names of the tests that may fail, each with the reason. Some fail only with a certain timing."""


@pytest.fixture(scope="module")
def source() -> Path:
    """Return the directory with the source of Redis. The virtual environment keeps it."""
    directory = Path(sys.prefix) / "sources" / f"redis-server-{VERSION}"
    if not directory.exists():
        try:
            with urllib.request.urlopen(URL, timeout=60) as response:
                archive = response.read()
        except OSError as error:
            pytest.skip(f"needs the source of Redis from {URL}: {error}")
        assert hashlib.sha256(archive).hexdigest() == SHA256
        unpacked = Path(f"{directory}.new")
        unpacked.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "--extract", "--gzip", "--file=-", "--directory", unpacked], input=archive, check=True)
        unpacked.rename(directory)
    return directory / f"redis-{VERSION}"


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with LocalCluster(nodes=1, partitions=16) as cluster, gateway(cluster.seeds) as port:
        yield port


@pytest.mark.parametrize("unit", PASSED_MIN)
def test_a_unit_of_redis_passes(
    unit: str, source: Path, port: int, tmp_path: Path, report: Callable[[str], None]
) -> None:
    log = tmp_path / "outcomes.tsv"
    with log.open("w", encoding="utf-8") as output:
        subprocess.run(["tclsh", SUITES / "redis_units.tcl", str(port), unit], cwd=source, stdout=output, check=True)
    rows = [line.split("\t", 2) for line in log.read_text(encoding="utf-8").split("\n") if "\t" in line]
    counts = Counter(outcome for outcome, _, _ in rows)
    report(f"{unit}: {dict(counts)}; each test is in {log}")
    different = {name: details for outcome, name, details in rows if outcome == "different"}
    known = {name for pattern in DIFFERENT for name in fnmatch.filter(different, pattern)}
    assert {name: details for name, details in different.items() if name not in known} == {}
    assert counts["passed"] >= PASSED_MIN[unit]
