"""`gimmal doctor` finds out whether reads from a real node are direct."""

import json
import socket

import pytest

from gimmal.cli import main
from gimmal.client.net import direct_reads
from gimmal.testing import LocalCluster
from tests.integration.read_ports import read_port_of
from tests.integration.waiting import PATIENCE_S, wait_until


def test_doctor_names_the_node_without_a_read_port(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def doctor(*flags: str) -> str:
        main(["doctor", f"--seeds={cluster.seeds}", f"--timeout={PATIENCE_S}", *flags])
        return capsys.readouterr().out

    monkeypatch.setattr(direct_reads, "WAIT_S", PATIENCE_S)
    with LocalCluster(1, partitions=4, data_dir=True) as cluster:
        wait_until(lambda: json.loads(doctor("--json"))["read_problems"] == {"n1": ""}, "reads are direct")
        cluster.stop("n1")
        with socket.create_server(read_port_of(cluster)):
            cluster.start("n1")
            wait_until(lambda: "n1 are not direct, and so slower: the node says that" in doctor(), "it says why")
