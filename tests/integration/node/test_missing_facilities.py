"""A real node without each facility of the kernel in turn: it keeps its promises, or says which one it cannot keep."""

import json
import re
import sys
from pathlib import Path

import pytest

import gimmal
from gimmal.cli import main
from gimmal.node.storage.files import RESERVE_BYTES
from gimmal.system.facilities import tcp_support
from gimmal.testing import LocalCluster
from tests.doc_pages import ROOT
from tests.integration.sandboxes import take_away
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="these are facilities of Linux")]

WAYS = {
    "fdatasync": ["refused"],
    "CLOCK_BOOTTIME": ["refused", "zeros"],
    "boot_id": ["absent", "zeros"],
    "posix_fallocate": ["refused", "zeros"],
    "posix_fadvise": ["refused"],
    "memfd_create": ["refused"],
    "epoll": ["absent"],
    "shutdown": ["refused"],
    "SO_COOKIE": ["refused", "zeros"],
    "TCP_INFO": ["refused", "zeros"],
    "SO_ATTACH_FILTER": ["refused", "zeros"],
    "/proc/self/statm": ["absent", "zeros"],
    "/proc/meminfo": ["absent", "zeros"],
    "clock_nanosleep": ["absent"],
    "prctl": ["refused"],
}
"""How each facility can be missing in a way that a process can notice."""


def documented_warnings() -> dict[str, bool]:
    """Return for each facility in the reference whether a node warns without it."""
    page = (ROOT / "docs/reference/systems.md").read_text(encoding="utf-8")
    section = page.partition("## Facilities of the kernel")[2].partition("\n## ")[0]
    return {
        name: warns == "yes" for name, warns in re.findall(r"^\| [^|]+ \| `(.+?)`.* \| (yes|no) \|$", section, re.M)
    }


def test_each_facility_of_the_reference_is_taken_away() -> None:
    assert documented_warnings().keys() == WAYS.keys()


@pytest.mark.parametrize(("facility", "way"), [(one, way) for one in WAYS for way in WAYS[one] if one != "shutdown"])
def test_a_withdrawn_key_ends_its_access_and_a_weaker_promise_is_reported(
    facility: str, way: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    take_away(monkeypatch, facility, way)
    with LocalCluster(1, partitions=1, data_dir=tmp_path, auth=True) as cluster, cluster.connect(timeout=60) as db:
        db.set("large", bytes(5_000_000))  # the node grows, and checks its connections
        assert cluster._keys is not None
        key_file = cluster._keys.access_file.with_name("cluster.key")
        with gimmal.connect(cluster.seeds, key_file=cluster.new_key_file("leaving", subscribe=True)) as leaving:
            secrets = leaving.subscribe("secrets")
            assert db.publish("secrets", "still allowed") == 1
            assert secrets.get(timeout=PATIENCE_S) is not None
            cluster._keys.replace_access("")
            wait_until(lambda: db.publish("secrets", "secret") == 0, "the subscriber is disconnected")
        monkeypatch.setenv("GIMMAL_KEY_FILE", str(key_file))
        main(["doctor", f"--seeds={cluster.seeds}", f"--timeout={PATIENCE_S}"])
        log, diagnosis = cluster.logs("n1"), " ".join(capsys.readouterr().out.split())
        assert next(tmp_path.rglob("reserve")).stat().st_size == RESERVE_BYTES

    assert "Traceback" not in log
    assert "do not stop n1" in diagnosis
    expected = {facility} if documented_warnings()[facility] else set()
    if not tcp_support().can_pause:  # this account lacks the privilege
        expected.add("SO_ATTACH_FILTER")
    assert sorted(re.findall(r"WARNING .* the system of node n1 has [^(]+\(([\w/]+)", log)) == sorted(expected)
    assert sorted(re.findall(r"the system of n1 has [^(]+\(([\w/]+)", diagnosis)) == sorted(expected)


def test_a_node_that_cannot_close_connections_warns_and_refuses_to_use_keys(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    take_away(monkeypatch, "shutdown", "refused")
    with LocalCluster(1, partitions=1) as cluster:
        main(["doctor", "--json", f"--seeds={cluster.seeds}", f"--timeout={PATIENCE_S}"])
    warnings = json.loads(capsys.readouterr().out)["system_warnings"]
    assert [names for text, names in warnings.items() if "(shutdown)" in text] == [["n1"]]
    with pytest.raises(gimmal.GimmalError, match="a withdrawn key would keep its access"):
        LocalCluster(1, partitions=1, auth=True).close()
