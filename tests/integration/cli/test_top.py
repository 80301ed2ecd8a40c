"""`gimmal top` against real nodes."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from gimmal import Client
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until


def plant(db: Client, stop: threading.Event) -> None:
    queue, first = db.queue("emails", shards=2), 0
    while not stop.is_set():
        first += 50
        db.get_many([f"user:{number}" for number in range(first, first + 50)])
        db.get_many([f"{{t7}}:{number}" for number in range(first, first + 50)])
        db.hset("flags", mapping=dict.fromkeys(map(str, range(50)), 1))
        db.publish_many("news", ["goal"] * 50)
        queue.produce_many(["hello"] * 50)


@pytest.mark.slow
def test_an_admin_finds_the_busy_names(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    gimmal, stop = Shell(capsys), threading.Event()
    planted = {("key", "flags"), ("queue", "emails"), ("channel", "news"), ("tag", "{t7}")}
    with (
        LocalCluster(2, partitions=8, auth=True) as cluster,
        cluster.connect(timeout=PATIENCE_S) as db,
        ThreadPoolExecutor(1) as pool,
    ):
        command = "top", "--seeds", cluster.seeds, "--duration=0.5", f"--timeout={PATIENCE_S}"
        monkeypatch.setenv("GIMMAL_KEY_FILE", str(cluster.new_key_file("reader", read=["*"])))
        status, error = gimmal.json(*command)
        assert (status, error["error"]) == (1, "PermissionDenied")

        def finds_all() -> bool:
            status, found = gimmal.json(*command)
            return status == 0 and {(one["kind"], one["name"]) for one in found["busiest"]} == planted

        monkeypatch.setenv("GIMMAL_KEY_FILE", str(cluster.new_key_file("ops", admin=True)))
        load = pool.submit(plant, db, stop)
        try:
            wait_until(lambda: load.done() or finds_all(), "top names all four")
        finally:
            stop.set()
        load.result()
