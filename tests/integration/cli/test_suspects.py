"""An operator finds the large key, the client and the command that wrote it."""

import os
import socket

import pytest

import gimmal
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.integration.waiting import HAS_PROC, PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


def test_an_admin_finds_the_key_the_queue_the_client_and_the_command(capsys, monkeypatch):
    shell = Shell(capsys)
    with LocalCluster(2, partitions=4, auth=True) as cluster:
        shop = cluster.new_key_file("shop", read=["*"], write=["*"], produce=["*"])
        options = "--seeds", cluster.seeds, f"--timeout={PATIENCE_S}"
        with gimmal.connect(cluster.seeds, key_file=shop, timeout=PATIENCE_S) as db:
            db.set("report", {"rows": "x" * 2_200_000})  # the oldest key, which a scan finds last
            db.set_many({f"user:{number}": number for number in range(10_000)})
            db.rpush("log\x1b[2J", *["x" * 1_000] * 100)
            db.queue("pictures", shards=3).produce_many([bytes(10_000)] * 30)
            db.queue("emails").produce_many(["hello"] * 100)

            monkeypatch.setenv("GIMMAL_KEY_FILE", str(shop))
            assert {shell.json(name, *options)[1]["error"] for name in ("largest", "clients")} == {"PermissionDenied"}
            monkeypatch.setenv("GIMMAL_KEY_FILE", str(cluster.new_key_file("ops", admin=True)))

            _, found = shell.json("largest", "-n", "2", *options)
            assert [(one["name"], one["kind"], one["items"]) for one in found["keys"] + found["queues"]] == [
                ("report", "value", 0),
                ("log\x1b[2J", "list", 100),
                ("pictures", "queue", 30),
                ("emails", "queue", 100),
            ]
            assert found["keys"][0]["bytes"] == pytest.approx(2_200_000, rel=0.01)
            assert found["queues"][0]["bytes"] == pytest.approx(300_000, rel=0.1)
            _, output, *_ = shell("largest", "log", *options)
            assert (len(output.splitlines()), "\x1b" in output) == (2, False)

            (client,) = [one for one in shell.json("clients", *options)[1]["clients"] if one["credentials"] == "shop"]
            assert (client["host"], client["pid"]) == (socket.gethostname(), os.getpid())
            assert (client["address"], client["nodes"]) == ("127.0.0.1", ["n1", "n2"])
            assert f"{os.getpid()}  " in shell("clients", *options)[1]

            leader = cluster.leader_of("report")
            wait_until(lambda: "command: set 'report' took" in cluster.logs(leader), "the node logs the large write")
            (line,) = [line for line in cluster.logs(leader).splitlines() if "set 'report'" in line]
            assert "request 2,200," in line
            assert f"(process {os.getpid()} on {socket.gethostname()}) at 127.0.0.1 as shop" in line

        wait_until(lambda: " shop " not in shell("clients", *options)[1], "the client is gone")
        if HAS_PROC and os.path.exists("/proc/self/schedstat"):
            wait_until(lambda: " %" in shell("status", "--wide", *options)[1], "the nodes have measured their waits")
