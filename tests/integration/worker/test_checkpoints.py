"""Checkpoints, progress, cancelling and `on_dead`, with `app.drain` in the place of a worker."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

import gimmal
from gimmal.wire.queue_settings import DEFAULTS
from gimmal.worker.deaths import DeathNotices
from tests.integration.waiting import wait_until
from tests.integration.worker.test_jobs import Bill, app

__all__ = ["app"]

pytestmark = pytest.mark.quick


def test_a_dead_job_continues_from_its_checkpoint(app: gimmal.App) -> None:
    runs = []

    @app.job
    def export(names: list[str], bill: Bill | None = None, row: int = 0) -> None:
        runs.append((names.pop(), bill, row, app.message.headers["user"]))
        if not row:
            app.checkpoint(bill=Bill(5))
            app.checkpoint(row=1)
            raise KeyError

    job_id = export.using(headers={"user": "ada"}).enqueue(["a"])
    assert export.progress(job_id) == {}
    with pytest.raises(KeyError):
        app.drain()
    assert export.progress(job_id) == {"bill": Bill(5), "row": 1}
    assert export.queue.get(job_id).checkpoint == {"bill": {"cents": 5}, "row": 1}
    export.queue.retry(job_id)
    app.drain()
    assert runs == [("a", None, 0, "ada"), ("a", Bill(5), 1, "ada")]
    assert export.progress(job_id) == export.progress("no id") == {}
    assert not export.cancel(job_id)
    assert not export.cancel("no id")


def test_the_run_after_a_conflict_starts_from_the_last_commit(app: gimmal.App) -> None:
    starts = []

    @app.job(transaction=True)
    def count(tx: gimmal.Transaction, done: int = 0) -> None:
        starts.append(done)
        for row in range(done, 4):
            tx.set(app.name, tx.get(app.name, 0) + 1)
            if (done, row) == (0, 2):
                app.db.incr(app.name, 100)
            app.checkpoint(done=row + 1)

    count.enqueue()
    app.drain()
    assert (starts, app.db.get(app.name)) == ([0, 2], 104)


@pytest.mark.parametrize("swallowed", [Exception, BaseException])
def test_a_swallowed_refusal_skips_no_step(app: gimmal.App, swallowed: type[BaseException]) -> None:
    @app.job(transaction=True)
    def count(tx: gimmal.Transaction, done: int = 0) -> None:
        for row, key in enumerate(["number", "text", "number"]):
            with suppress(swallowed):
                tx.incr(app.name + key)
                app.checkpoint(done=row + 1)

    app.db.set(f"{app.name}text", "x")
    job_id = count.enqueue()
    with pytest.raises(gimmal.NotAnInteger):
        app.drain()
    assert (count.progress(job_id), app.db.get(f"{app.name}number")) == ({"done": 1}, 1)


@pytest.mark.parametrize("error", [gimmal.OperationTimeout("no reply", maybe_applied=True), asyncio.CancelledError()])
def test_an_unknown_outcome_ends_the_attempt(app: gimmal.App, error: BaseException) -> None:
    @app.job(transaction=True)
    def count(tx: Any, done: int = 0) -> None:
        def commit_without_reply() -> None:
            gimmal.Transaction._commit_so_far(tx)
            raise error

        if not done:
            tx._commit_so_far = commit_without_reply
            tx.incr(app.name)
            with suppress(BaseException):
                app.checkpoint(done=1)
            tx.get(f"{app.name}other")
            app.db.set(f"{app.name}other", 1, nx=True)  # this conflict must not cause a run with `done=0`

    job_id = count.enqueue()
    with pytest.raises((gimmal.OperationTimeout, RuntimeError)):
        app.drain()
    count.queue.retry(job_id)
    assert (app.drain(), app.db.get(app.name)) == (1, 1)


def test_mistakes_are_clear_errors(app: gimmal.App) -> None:
    @app.job(transaction=True)
    def export(tx: gimmal.Transaction, row: int = 0) -> None:
        app.checkpoint()
        tx.incr(app.name)
        with pytest.raises(TypeError, match=r"checkpoint of export.*no parameter 'rows'"):
            app.checkpoint(rows=1)
        with pytest.raises(TypeError, match="argument 'row'"):
            app.checkpoint(row="one")
        with pytest.raises(gimmal.InvalidArgument, match="changes no argument"):
            app.checkpoint(row=0)

    export.enqueue()
    assert (app.drain(), app.db.get(app.name)) == (1, 1)
    with pytest.raises(LookupError, match="within a job"):
        app.checkpoint(row=1)


def test_a_job_that_is_called_directly_leaves_the_checkpoint_of_its_caller(app: gimmal.App) -> None:
    plain = app.job(lambda row=0: app.checkpoint(row=7), name="plain")

    @app.job
    async def inner(row: int = 0) -> None:
        await app.checkpoint_async(row=8)

    @app.job
    async def outer(row: int = 0, page: int = 0) -> None:
        plain()
        await inner()
        await app.checkpoint_async(page=1)
        assert await outer.progress_async(app.message.id) == {"page": 1}

    outer.enqueue()
    assert app.drain() == 1


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_cancelled_job_commits_nothing_more(app: gimmal.App, has_checkpoint: bool) -> None:
    returns: list[int] = []

    @app.job(transaction=True)
    async def count(tx: gimmal.AsyncTransaction, done: int = 0) -> None:
        tx.incr(app.name)
        await app.checkpoint_async(done=1)
        tx.incr(app.name)
        assert await count.cancel_async(app.message.id)
        if has_checkpoint:
            with suppress(Exception):
                await app.checkpoint_async(done=2)
        returns.append(done)

    job_id = count.enqueue()
    app.drain()
    assert (app.db.get(app.name), count.status(job_id).state, count.progress(job_id)) == (1, "cancelled", {})
    assert bool(returns) is not has_checkpoint


def test_on_dead_gets_the_last_arguments_the_id_and_the_error(app: gimmal.App) -> None:
    calls = []

    @app.job
    def refund(bill: Bill, done: float, size: int, reason: str = "dead") -> None:
        calls.append((bill, done, size, reason, app.message.headers))

    @app.job(on_dead=refund, shards=2)
    def encode(bill: Bill, video: int, done: int = 0, size: int = 5) -> None:
        app.checkpoint(done=1)
        raise ValueError("bad video")

    for video in range(2):
        job_id = encode.using(headers={"user": "ada"}).enqueue(Bill(3), video)
        with pytest.raises(ValueError, match="bad video"):
            app.drain()
        encode.queue.pause()
        assert app.drain() == 1
        encode.queue.resume()
        headers = {"user": "ada", "dead-job": job_id, "dead-error": "ValueError: bad video"}
        assert calls[video:] == [(Bill(3), 1, 5, "dead", headers)]


def test_an_on_dead_that_does_not_fit_fails_at_import() -> None:
    def encode(video: int) -> None: ...
    def by_title(video: str) -> None: ...

    shop = gimmal.App("shop")
    for on_dead, problem in (
        (encode, "must be a job"),
        (gimmal.App("blog").job(encode), "of the same app"),
        (shop.job(encode, name="unique", unique=True), "neither unique"),
        (shop.job(encode, name="once").using(dedup_id="a"), "without dedup_id"),
        (shop.job(lambda user: None), "needs the argument 'user'"),
        (shop.job(by_title), "another type for the argument 'video'"),
    ):
        with pytest.raises(TypeError, match=problem):
            shop.job(encode, on_dead=on_dead)


def test_a_death_notice_that_a_worker_has_lost_is_no_error(app: gimmal.App, caplog: pytest.LogCaptureFixture) -> None:
    class LostNotices(DeathNotices):
        def _enqueue(self, tx: Any, notice: gimmal.Message) -> None:
            app.db.queue(notice.queue).nack(notice, requeue=False)
            super()._enqueue(tx, notice)

    async def consume() -> None:
        async with await app.db_async():
            await LostNotices(job._definition, 0).declare()
            await asyncio.to_thread(wait_until, lambda: "attempt 1" in caplog.text, "the attempt is logged")

    job = app.job(lambda: 1 / 0, name="job", on_dead=app.job(lambda: None, name="other"))
    job.enqueue()
    with pytest.raises(ZeroDivisionError):
        app.drain()
    asyncio.run(consume())
    assert "has lost its lease" in caplog.text
    assert "ERROR" not in caplog.text


def test_on_dead_has_to_accept_each_member_of_a_union() -> None:
    def encode(size: int | None) -> None: ...
    def wide(size: float | None) -> None: ...
    def narrow(size: int) -> None: ...

    shop = gimmal.App("shop")
    with pytest.raises(TypeError, match="another type"):
        shop.job(encode, on_dead=shop.job(narrow))
    shop.job(encode, on_dead=shop.job(wide))


@pytest.mark.parametrize("obstacle", ["outdated argument", "headers", "failures"])
def test_on_dead_runs_in_spite_of(app: gimmal.App, obstacle: str) -> None:
    videos: list[int] = []
    encode = app.job(lambda video: None, name="encode", on_dead=app.job(lambda video: videos.extend([video])))
    app.drain()
    queue = app.db.queue(encode.queue.name)
    queue.produce({"video": 7, "codec": "av1"} if obstacle == "outdated argument" else {"video": 7})
    queue.nack(queue.consume_many(1)[0], requeue=False)
    if obstacle == "headers":
        app.headers = lambda: app.message.headers  # raises outside a job
    if obstacle == "failures":
        notices = app.db.queue(f"{queue.name}.deaths{{{queue.name}/0}}")
        for _ in range(DEFAULTS.max_attempts):
            notices.nack(notices.consume_many(1)[0], delay=0)
    assert (app.drain(), videos) == (1, [7])


def test_a_job_that_passes_its_headers_on_keeps_its_checkpoint_to_itself(app: gimmal.App) -> None:
    part = app.job(lambda row: None, name="part")

    @app.job
    def export(row: int = 0) -> None:
        if not row:
            app.checkpoint(row=1)
            raise gimmal.Snooze(0)
        assert part.progress(part.using(headers=app.message.headers).enqueue(row)) == {}

    export.enqueue()
    assert (app.drain(), app.drain()) == (1, 2)


def test_old_code_keeps_a_new_field_through_a_checkpoint_and_a_death(app: gimmal.App) -> None:
    @app.job
    def refund(bill: Bill) -> None:
        raise KeyError

    @app.job(on_dead=refund)
    def export(bill: Bill, row: int = 0) -> None:
        app.checkpoint(row=1)
        raise KeyError

    newer = {"cents": 5, "currency": "EUR"}
    app.db.queue(export.queue.name).produce({"bill": newer})
    for name in (export.queue.name, refund.queue.name):
        with pytest.raises(KeyError):
            app.drain()
        assert [letter.payload["bill"] for letter in app.db.queue(name).dead_letters()] == [newer]
