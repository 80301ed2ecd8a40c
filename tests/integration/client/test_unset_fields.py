"""A model keeps its unset fields on the ways that pass through a plain value."""

import asyncio
import io
import sys

import pytest
from pydantic import BaseModel

import gimmal
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell


class Change(BaseModel):
    name: str = ""
    retries: int = 3
    phone: str | None = None


def test_a_queue_shows_them(gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect() as db:
        queue = db.queue(key, type=Change, shards=1, retention=60)
        queue.produce(Change(name="Ada"))
        assert [one.payload.model_fields_set for one in (*queue.peek(), *queue.read())] == [{"name"}] * 2
        assert [one.payload for one in db.queue(key).peek()] == [{"name": "Ada", "retries": 3}]


def test_checkpoints_and_on_dead_keep_them(gimmal_cluster: LocalCluster, key: str) -> None:
    app, found = gimmal.App(key.replace(":", "-"), url=gimmal_cluster.seeds), []

    @app.job(name="report")
    def report(first: Change, second: Change) -> None:
        found.extend([first, second])

    @app.job(name="apply", on_dead=report)
    def apply(first: Change, second: Change) -> None:
        app.checkpoint(second=Change(name="Grace"))
        found.append(apply.progress(job_id)["second"])
        raise gimmal.Reject("for the test")

    job_id = apply.enqueue(Change(name="Ada"), Change())
    with app.db:
        with pytest.raises(gimmal.Reject):
            app.drain()
        app.drain()
    assert [one.model_dump(exclude_unset=True) for one in found] == [
        {"name": name} for name in ("Grace", "Ada", "Grace")
    ]


def test_an_export_keeps_them(
    gimmal_cluster: LocalCluster, key: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell(capsys)
    monkeypatch.setenv("GIMMAL_URL", gimmal_cluster.seeds)
    with gimmal_cluster.connect() as db:
        db.set(f"{key}:value", Change(name="Ada"))
        db.rpush(f"{key}:list", Change(name="Ada"))
        _, lines, _ = shell("export", key)
        db.delete_many([f"{key}:value", f"{key}:list"])
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(lines.encode())))
        assert shell("import")[0] == 0
        found = [db.get(f"{key}:value", type=Change), db.lindex(f"{key}:list", 0, type=Change)]
        assert [one.model_fields_set for one in found] == [{"name"}] * 2


def test_a_list_finds_a_model_that_was_stored_without_its_note(gimmal_cluster, key):
    class Wash(BaseModel):
        degrees: int = 40
        program: str | None = None

    earlier = {"degrees": 40}  # as below level 9
    with gimmal_cluster.connect(timeout=60) as db:
        db.rpush(key, "start", earlier, earlier, earlier)
        wash = db.lindex(key, 1, type=Wash)
        assert db.lpos(key, wash, count=0) == [1, 2, 3]
        assert db.linsert(key, "before", wash, "rinse") == 5
        db.rpush(key, wash)
        assert db.lrem(key, -2, wash) == 2
        assert db.lrange(key, 0, -1) == ["start", "rinse", earlier, earlier]
        assert db.lrem(key, 0, wash) == 2
        assert (db.lrem(key, 1, wash), db.lpos(key, wash), db.linsert(key, "after", wash, "spin")) == (0, None, -1)


def test_a_model_that_returns_from_a_browser_is_removed(gimmal_cluster: LocalCluster, key: str) -> None:
    async def remove() -> int:
        async with gimmal.connect_async(gimmal_cluster.seeds, timeout=60) as db:
            await db.rpush(key, Change(name="Ada"), Change(name="Ada"), Change(name="Ada"))
            returned = Change.model_validate_json(Change(name="Ada").model_dump_json())
            async with db.transaction() as tx:
                tx.lrem(key, 1, returned)
            return await db.lrem(key, 0, returned)

    assert asyncio.run(remove()) == 2


def test_an_item_that_was_read_without_a_type_can_be_cached(gimmal_cluster: LocalCluster, key: str) -> None:
    calls = []
    with gimmal_cluster.connect(timeout=60) as db:
        db.rpush(key, Change(name="Ada"))
        echo = db.cached(name=key, ttl=60)(lambda item: calls.append(item) or item)
        assert [echo(db.lindex(key, 0)) for _ in range(2)] == calls * 2 == [{"name": "Ada", "retries": 3}] * 2
