"""`gimmal doctor` finds out whether reads from a real node are direct. It and `gimmal bench` know local stores."""

import json
import socket
from pathlib import Path

import pytest

import gimmal
from gimmal.cli import main
from gimmal.client import parameters
from gimmal.client.options import url_of
from gimmal.security.tls import HAS_PSK
from gimmal.system.shared_memory import CAN_SHARE_MEMORY
from gimmal.testing import LocalCluster
from tests.integration.read_ports import read_port_of
from tests.integration.waiting import PATIENCE_S, wait_until


def test_doctor_names_the_node_without_a_read_port(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def doctor(*flags: str) -> str:
        main(["doctor", f"--seeds={cluster.seeds}", f"--timeout={PATIENCE_S}", *flags])
        return capsys.readouterr().out

    monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", PATIENCE_S)
    with LocalCluster(1, partitions=4, data_dir=True) as cluster:
        wait_until(lambda: json.loads(doctor("--json"))["read_problems"] == {"n1": ""}, "reads are direct")
        cluster.stop("n1")
        with socket.create_server(read_port_of(cluster)):
            cluster.start("n1")
            wait_until(lambda: "n1 are not direct, and so slower: the node says that" in doctor(), "it says why")


@pytest.mark.slow
@pytest.mark.skipif(not CAN_SHARE_MEMORY, reason="this system shares no memory")
@pytest.mark.parametrize("command", ["doctor", "bench --duration=1 --processes=1 --concurrency=1 --rate=10"])
def test_the_reads_of_a_local_store_come_from_shared_memory(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def output(url: str) -> str:
        main([*command.split(), f"--seeds={url}", f"--timeout={PATIENCE_S}"])
        return " ".join(capsys.readouterr().out.split())

    with gimmal.open(tmp_path, timeout=PATIENCE_S):
        text = output(url_of(tmp_path))
        assert "reads come from shared memory" in text
        assert "slower" not in text
        assert "Direct reads" not in text
        text = output(f"{url_of(tmp_path)}?key_file={tmp_path / 'cluster.key'}")
        assert "reads come from shared memory" not in text
        assert ("are direct" if HAS_PSK else "slower: this client has no access to shared memory, and") in text
