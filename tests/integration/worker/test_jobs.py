"""Enqueueing, hooks, unique jobs and results, with `app.drain` in the place of a worker."""

import asyncio
import pickle
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import wraps
from typing import Any
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest

import gimmal
from gimmal.testing import LocalCluster
from gimmal.worker.attempt import Attempt
from gimmal.worker.pool.batches import Handling
from gimmal.worker.unique import forget_unique
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.quick

USER = ContextVar("user", default="")


@dataclass
class Bill:
    cents: int


@pytest.fixture
def app(gimmal_cluster: LocalCluster) -> Iterator[gimmal.App]:
    app = gimmal.App(f"shop-{uuid4().hex}", url=f"gimmal://{gimmal_cluster.seeds}?timeout=30")
    with app.db as db:
        yield app
        for queue in db.queues():
            if str(queue.name).startswith(app.name):
                db.queue(queue.name).delete()


@pytest.mark.parametrize("is_async_test", [False, True])
def test_drain_runs_the_jobs_that_were_delayed_when_it_began(app: gimmal.App, is_async_test: bool) -> None:
    def drain() -> int:
        return asyncio.run(app.drain_async(delayed=True)) if is_async_test else app.drain(delayed=True)

    @app.job
    def tick() -> None:
        tick.using(delay=3600).enqueue()

    @app.job
    def doze() -> None:
        raise gimmal.Snooze(3600)

    tick.using(delay=3600).enqueue()
    doze.enqueue()
    assert (app.drain(), app.drain(), drain(), drain(), app.drain()) == (1, 0, 2, 2, 0)


@pytest.mark.parametrize("is_async_test", [False, True])
def test_drain_with_delayed_jobs_accepts_a_kind_that_was_never_enqueued(app: gimmal.App, is_async_test: bool) -> None:
    app.job(lambda: None, name="unused")
    app.job(lambda: None, name="used").using(delay=3600).enqueue()
    assert (asyncio.run(app.drain_async(delayed=True)) if is_async_test else app.drain(delayed=True)) == 1


def test_drain_runs_all_delayed_jobs_of_a_group_key_in_order(app: gimmal.App) -> None:
    seen: list[int] = []
    note = app.job(lambda number: seen.append(number), name="note")  # noqa: PLW0108  # a job needs a signature
    for number in range(5):
        note.using(delay=3600 - number, group_key="one").enqueue(number)
    assert (app.drain(delayed=True), seen) == (5, [0, 1, 2, 3, 4])


def test_drain_runs_delayed_jobs_of_all_kinds_by_their_due_time(app: gimmal.App) -> None:
    seen: list[int] = []

    def note(hours: int) -> None:
        seen.append(hours)

    one, other = app.job(note, name="one"), app.job(note, name="other")
    for job, hours, key in ((one, 6, None), (one, 1, "key"), (one, 4, "key"), (other, 5, None), (other, 2, None)):
        job.using(delay=3600 * hours, group_key=key).enqueue(hours)
    one.using(delay=3600 * 3).enqueue(3)
    other.enqueue(0)
    assert (app.drain(delayed=True), seen) == (7, [0, 1, 2, 3, 4, 5, 6])


@pytest.mark.parametrize("delay", [0, 3600])
def test_in_drain_an_earlier_job_cancels_a_delayed_one(app: gimmal.App, delay: int) -> None:
    @app.job
    def remind() -> None:
        pytest.fail("the reminder was to be cancelled")

    @app.job
    def pay(reminder: str) -> None:
        assert remind.cancel(reminder)

    pay.using(delay=delay).enqueue(remind.using(delay=7200).enqueue())
    assert app.drain(delayed=True) == 1


@pytest.mark.parametrize("delay", [0, 3600])
def test_after_an_error_in_drain_later_jobs_keep_their_delay(app: gimmal.App, delay: int) -> None:
    invert = app.job(lambda number: 1 / number, name="invert")
    invert.using(delay=delay).enqueue(0)
    invert.using(delay=7200).enqueue(1)
    with pytest.raises(ZeroDivisionError):
        app.drain(delayed=True)
    assert (app.drain(), app.drain(delayed=True)) == (0, 1)


def test_drain_refuses_more_delayed_jobs_than_it_can_list(app: gimmal.App) -> None:
    app.job(lambda: None, name="many").using(delay=3600).enqueue_many([{}] * 1_000)
    with pytest.raises(gimmal.InvalidArgument, match="fewer than 1,000"):
        app.drain(delayed=True)


@pytest.mark.parametrize("unique", [False, True])
def test_a_delay_may_be_a_time_in_any_season(app: gimmal.App, unique: bool) -> None:
    remind = app.job(lambda day: None, name="remind", unique=unique)
    now = datetime.now(ZoneInfo("Europe/Berlin"))
    times = [now + timedelta(days=days) for days in (120, 240, 360)]
    for when in (now - timedelta(seconds=1), *times):
        remind.using(delay=when).enqueue(str(when))
    assert app.drain() == 1
    assert [one.due_at for one in remind.queue.peek()] == pytest.approx([one.timestamp() for one in times], abs=600)
    with pytest.raises(gimmal.InvalidArgument, match="time zone"):
        remind.using(delay=now.replace(tzinfo=None)).enqueue("today")


def test_many_jobs_get_the_headers_and_the_options(app: gimmal.App) -> None:
    @app.job
    def pay(bill: Bill, note: str = "") -> None: ...

    app.headers = lambda: {"trace": "1"}
    urgent = pay.using(priority=7, headers={"user": "ada"})
    ids = urgent.enqueue_many({"bill": Bill(cents)} for cents in range(2))
    ids += asyncio.run(urgent.enqueue_many_async([{"bill": Bill(2)}]))
    assert [(one.id, one.payload, one.priority, one.headers) for one in pay.queue.peek()] == [
        (ids[cents], {"bill": Bill(cents)}, 7, {"trace": "1", "user": "ada"}) for cents in range(3)
    ]
    mistakes: list[Any] = [{}, {"bill": "seven"}, {"bill": Bill(1), "cc": 1}, (Bill(1),)]
    for mistake in mistakes:
        with pytest.raises(TypeError):
            pay.enqueue_many([{"bill": Bill(1)}, mistake])
    for job in (pay.using(dedup_id="a"), app.job(lambda bill: None, unique=True)):
        with pytest.raises(gimmal.InvalidArgument, match=r"in a loop|an id for each"):
            job.enqueue_many([{"bill": Bill(1)}])
    assert (pay.enqueue_many([]), app.drain()) == ([], 3)


def test_jobs_in_bulk_have_their_own_options(app: gimmal.App) -> None:
    visit = app.job(lambda url: None, name="visit")
    ids = visit.using(priority=1).enqueue_many([{"url": url} for url in "aab"], dedup_id=[*"aab"], delay=[0, 0, 600])
    assert ids[0] == ids[1]
    futures = [visit.using(priority=priority, dedup_id=url).submit(url) for priority, url in enumerate("bcd", 1)]
    visit.queue.flush()

    async def submit() -> str:
        return await (await visit.submit_async("e"))

    expected = [
        (futures[2].result(), 3),
        (futures[1].result(), 2),
        (ids[0], 1),
        (asyncio.run(submit()), 0),
        (ids[2], 1),
    ]
    assert [(one.id, one.priority) for one in visit.queue.peek()] == expected
    assert futures[0].result() == ids[2]
    with pytest.raises(TypeError, match="no option 'headers'"):
        visit.enqueue_many([], headers={})
    with pytest.raises(gimmal.InvalidArgument, match="unique=True"):
        app.job(lambda: None, name="once", unique=True).submit()


def test_the_error_of_many_jobs_says_which_were_enqueued(app: gimmal.App) -> None:
    mail = app.job(lambda user: None, name="mail", max_length=1_000, shards=1)
    with pytest.raises(gimmal.QueueFull) as full:
        mail.enqueue_many({"user": user} for user in range(1_002))
    assert full.value.done == {one.payload["user"]: one.id for one in mail.queue.peek(1_000)}
    assert list(full.value.failed) == [1_000, 1_001]
    with pytest.raises(gimmal.QueueSettingsMismatch) as refused:
        gimmal.App(app.name, app.url).job(lambda: None, name="mail", shards=2).enqueue_many([{}, {}])
    assert (refused.value.done, list(refused.value.failed)) == ({}, [0, 1])


def test_drain_leaves_a_snoozed_job_for_a_later_call(app: gimmal.App) -> None:
    @app.job(transaction=True, max_attempts=1)
    def poll(tx: gimmal.Transaction, seconds: int) -> None:
        tx.incr(f"{app.name}.done")
        with suppress(Exception):
            if not app.db.exists(f"{app.name}.ready"):
                raise gimmal.Snooze(seconds)

    async def snooze() -> None:
        raise gimmal.Snooze(3_600)

    @app.job
    async def poll_in_a_task() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(snooze())

    soon, late, other = poll.enqueue(0), poll.enqueue(3_600), poll_in_a_task.enqueue()
    assert asyncio.run(app.drain_async()) == 3
    assert (poll.status(soon).state, poll.status(late).state) == ("waiting", "delayed")
    assert poll_in_a_task.status(other).state == "delayed"
    app.db.set(f"{app.name}.ready", True)
    poll.queue.retry(late)
    assert (app.drain(), app.db.get(f"{app.name}.done")) == (2, 2)


def test_a_stub_and_the_schedule_of_a_user_reach_a_job(app: gimmal.App) -> None:
    sums: list[int] = []
    add = app.job(lambda a, b: sums.append(a + b), name="add")
    gimmal.App(app.name, app.url).job(lambda a, b: None, name="add").enqueue(1, 2)
    add.queue.schedule("ada", {"a": 2, "b": 3}, every=0.1)
    wait_until(lambda: len(add.queue.peek()) > 1, "the schedule has fired")
    add.queue.unschedule("ada")
    app.drain()
    assert set(sums) == {3, 5}


def test_a_group_key_keeps_one_tenant_from_filling_the_workers(app: gimmal.App) -> None:
    export = app.job(lambda tenant: None, name="export")
    for tenant in ("ada", "bob"):
        export.using(group_key=tenant).enqueue_many([{"tenant": tenant}] * 10)
    assert [one.payload["tenant"] for one in export.queue.consume_many(4)] == ["ada", "bob"]


def test_an_argument_that_a_decorator_injects_is_missed_by_enqueue(app: gimmal.App) -> None:
    def save(session: str, user: int) -> None: ...

    job = app.job(wraps(save)(lambda user: save("session", user)))
    with pytest.raises(TypeError, match=r"missing .* 'session'"):
        job.enqueue(user=7)


def test_arguments_arrive_by_name_and_with_their_types(app: gimmal.App) -> None:
    calls = []

    @app.job
    def notify(bill: Bill, message: str = "Welcome", *, delay: int = 0) -> None:
        calls.append((bill, message, delay))

    notify.enqueue(Bill(1))
    notify.using(priority=1).enqueue(message="Hi", bill=Bill(2), delay=60)
    notify.using(delay=60).using(priority=2).enqueue(Bill(3))
    with app.db.transaction() as tx:
        notify.enqueue_in(tx, Bill(4), "Bye")
    with pytest.raises(TypeError, match="argument 'message'"):
        notify.enqueue(Bill(5), 7)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="missing a required argument: 'bill'"):
        notify.enqueue()  # type: ignore[call-arg]
    assert app.drain() == 3
    assert calls == [(Bill(2), "Hi", 60), (Bill(1), "Welcome", 0), (Bill(4), "Bye", 0)]


def test_old_code_leaves_a_new_argument_to_new_code_and_other_apps_see_nothing(app: gimmal.App) -> None:
    newer, other = gimmal.App(app.name, app.url), gimmal.App(f"{app.name}-blog", app.url)
    app.job(lambda user: None, name="purge", max_attempts=1)
    other.job(lambda user: None, name="purge")
    purge = newer.job(lambda user, dry_run=False: None, name="purge", max_attempts=1)
    purge.enqueue(1)
    job_id = purge.enqueue(2, dry_run=True)
    assert (other.drain(), app.drain()) == (0, 1)
    wait_until(newer.drain, "the new code has run the job")
    assert purge.status(job_id).state == "completed"


def test_a_periodic_job_can_be_enqueued_and_is_retried_as_often_as_it_runs(app: gimmal.App) -> None:
    verify = app.periodic(every=2, name="verify")(lambda strict=True: None)
    app.periodic(cron="* * * * *", name="poll")(lambda: None)
    verify.enqueue(strict=False)
    with pytest.raises(gimmal.QueueFull):
        verify.enqueue()
    assert app.drain() == 1
    assert [one.settings["backoff_max"] for one in app.db.queues() if str(one.name).startswith(app.name)] == [60, 2]


@pytest.mark.parametrize("is_async_test", [False, True])
def test_drain_runs_plain_and_async_jobs_within_hooks_and_lifespans(app: gimmal.App, is_async_test: bool) -> None:
    events = []
    app.headers = lambda: {"sender": USER.get() or "web"}

    @app.lifespan
    async def pool() -> AsyncIterator[None]:
        async with asyncio.timeout(None):
            events.append("open")
            yield
        events.append("close")

    @app.around
    def trace(message: gimmal.Message) -> Iterator[None]:
        events.append(f"from {message.headers['sender']}, user {USER.get()!r}")
        yield

    @app.job(rate=20)
    def second() -> None:
        USER.set("grace")

    @app.job
    async def first() -> None:
        USER.set("ada")
        await second.enqueue_async()
        await second.using(headers={"sender": "cron"}).enqueue_async()

    first.enqueue()
    assert (asyncio.run(app.drain_async()) if is_async_test else app.drain()) == 3
    assert events == ["open", "from web, user ''", "from ada, user ''", "from cron, user ''", "close"]


def test_drain_raises_the_error_of_a_job_and_a_hook_cannot_hide_it(app: gimmal.App) -> None:
    @app.job(transaction=True)
    def pay(tx: gimmal.Transaction, parts: int) -> None:
        tx.incr(app.name)
        tx.incr(app.name, 10 // parts)

    job_id = pay.enqueue(0)
    with pytest.raises(ZeroDivisionError):
        app.drain()
    assert pay.status(job_id).state == "dead"
    app.around(lambda message: suppress(Exception))
    pay.enqueue(0)
    with pytest.raises(RuntimeError, match="suppressed"):
        app.drain()
    pay(2)
    assert app.db.get(app.name) == 6


def test_a_direct_call_gets_fresh_arguments_after_a_conflict(app: gimmal.App) -> None:
    @app.job(transaction=True)
    def ship(tx: gimmal.Transaction, items: list[str]) -> None:
        if tx.get(app.name) is None:
            app.db.set(app.name, "changed")
        tx.set(app.name, items.pop())

    ship(["tea", "cake"])
    assert app.db.get(app.name) == "cake"


def test_concurrent_requests_make_one_unique_job(app: gimmal.App) -> None:
    index = app.job(lambda document, deep=False, clock=lambda: 0: None, name="index", unique=True)
    with ThreadPoolExecutor(8) as threads:
        (job_id,) = set(threads.map(index.enqueue, [7] * 16))
    assert asyncio.run(index.enqueue_async(document=7, deep=False)) == job_id != index.enqueue(8)
    assert app.drain() == 2
    with pytest.raises(gimmal.InvalidArgument, match="unique"), app.db.transaction() as tx:
        index.enqueue_in(tx, 7)
    with pytest.raises(gimmal.InvalidArgument, match="unique"):
        index.using(expires=5)
    with pytest.raises(gimmal.InvalidArgument, match="group_key"):
        index.using(group_key="ada")


@pytest.mark.parametrize("event", ["start", "failure", "end", "cancel", "purge"])
def test_a_request_joins_no_unique_job_that_has_started_or_is_gone(app: gimmal.App, event: str) -> None:
    index = app.job(lambda: None, name="index", unique=True)
    queue: Any = index.queue
    first = index.enqueue()
    actions: dict[str, Any] = {
        "start": queue.consume,
        "failure": lambda: queue.nack(queue.consume(), delay=60),
        "end": app.drain,
        "cancel": lambda: queue.cancel(first),
        "purge": queue.purge,
    }
    actions[event]()
    assert first != index.enqueue() == index.enqueue()


def test_a_request_that_joins_a_unique_job_gives_it_the_earlier_time_and_the_higher_priority(app: gimmal.App) -> None:
    ran: list[int] = []
    sync = app.job(lambda account: ran.append(account), name="sync", unique=True)  # noqa: PLW0108
    tomorrow = sync.using(delay=86_400)
    ids = [
        tomorrow.enqueue(1),
        tomorrow.enqueue(2),
        sync.enqueue(3),
        sync.enqueue(4),
        sync.using(priority=3).enqueue(5),
    ]
    again = sync.enqueue(1), sync.using(delay=60).enqueue(2), tomorrow.enqueue(3), tomorrow.using(priority=5).enqueue(4)
    assert [*again, sync.using(priority=1).enqueue(5)] == ids
    assert (app.drain(), ran) == (4, [4, 5, 1, 3])
    (waiting,) = sync.queue.peek()
    assert waiting.due_at - waiting.created_at < 3_600


def test_a_unique_job_does_not_wait_for_one_with_another_order_of_a_dict(app: gimmal.App) -> None:
    export = app.job(lambda filters: None, name="export", unique=True)
    export.using(delay=86_400).enqueue({"region": "eu", "status": "open"})
    now = export.enqueue({"status": "open", "region": "eu"})
    assert (app.drain(), export.status(now).state) == (1, "completed")


def test_a_unique_job_has_the_group_key_of_earlier_releases(app: gimmal.App, monkeypatch) -> None:
    """So it does not run beside an equal one that they have enqueued."""
    export = app.job(lambda region, years, deep: None, name="export", unique=True)
    group_keys, produce = [], gimmal.Queue.produce
    monkeypatch.setattr(
        gimmal.Queue,
        "produce",
        lambda queue, **request: group_keys.append(request["group_key"]) or produce(queue, **request),
    )
    export.enqueue("eu", [2030, 2031], deep=True)
    assert group_keys == ["5afa266164e6e2d1bba68040cd77fb1f"]


def test_a_unique_job_that_another_request_produces_is_as_early_as_its_own(app: gimmal.App, monkeypatch) -> None:
    def produce_later(queue, **request):
        monkeypatch.undo()
        sync.using(delay=86_400).enqueue()
        return queue.produce(**request)

    sync = app.job(lambda: None, name="sync", unique=True)
    monkeypatch.setattr(type(sync.queue), "produce", produce_later)
    sync.using(priority=5).enqueue()
    assert [(one.due_at, one.priority) for one in sync.queue.peek()] == [(None, 5)]


@pytest.mark.slow
def test_a_cache_that_fills_the_node_does_not_keep_a_request_from_a_delayed_unique_job() -> None:
    with LocalCluster(1, max_memory=48 * 2**20) as cluster:
        app = gimmal.App("shop", url=f"gimmal://{cluster.seeds}?timeout=30")
        sync = app.job(lambda: None, name="sync", unique=True)
        with app.db as db:
            tomorrow = sync.using(delay=86_400).enqueue()
            for page in range(3_000):
                db.set(f"page:{page}", bytes(50_000), cache=True)
            assert (sync.enqueue(), app.drain()) == (tomorrow, 1)


def test_unique_jobs_leave_no_keys(app: gimmal.App) -> None:
    @app.job(unique=True, max_length=1)
    async def index(page: int) -> None:
        pass

    job_id = index.enqueue(2)
    with pytest.raises(gimmal.QueueFull):
        index.enqueue(3)
    (key,) = app.db.scan(app.name)
    assert app.job_of(job_id) is index
    assert app.db.get(key)[1] == job_id.rpartition("-")[0], "each producer adds the suffix itself"
    app.job(lambda: 1 / 0, name="failing", unique=True).enqueue()
    with pytest.raises(ZeroDivisionError):
        app.drain()
    assert app.db.count(app.name) == 0


def test_a_unique_job_that_starts_keeps_the_key_of_the_next_one(app: gimmal.App) -> None:
    index = app.job(lambda: None, name="index", unique=True)
    index.enqueue()
    (delivered,) = index.queue.consume_many(1)
    next_id = index.enqueue()
    forget_unique(app.db, delivered)
    assert index.enqueue() == next_id


@pytest.mark.parametrize("is_async", [False, True])
def test_deleting_the_key_of_a_unique_job_is_outside_its_time_limit(app: gimmal.App, is_async: bool) -> None:
    events: list[tuple[str, int]] = []

    def note(event: str = "run") -> None:
        events.append((event, app.db.count(app.name)))

    async def note_async() -> None:
        note()

    function: Any = note_async if is_async else note
    job = app.job(function, unique=True)
    job.enqueue()
    (message,) = job.queue.consume_many(1)
    handling = Handling(message, 0, suspend_time_limit=lambda: note("stop"), restart_time_limit=lambda: note("start"))
    attempt = Attempt(job._definition, handling, asyncio.run, in_worker=False)
    if is_async:
        asyncio.run(attempt.make_async())
    else:
        attempt.make()
    assert events == [("stop", 1), ("start", 0), ("run", 0)]


def test_a_result_has_the_type_of_the_function(app: gimmal.App) -> None:
    @app.job(result_ttl=60)
    async def bills(count: int) -> tuple[Bill, ...] | None:
        return (Bill(5),) * count or None

    two, none = bills.enqueue(2), bills.enqueue(0)
    with pytest.raises(TimeoutError, match="waiting"):
        bills.result(two, timeout=0.01)
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(bills.result, two, 60)
        app.drain()
        assert waiter.result() == (Bill(5), Bill(5))
    assert asyncio.run(bills.result_async(none, timeout=0)) is None


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("expected", [Bill(5), None])
def test_a_result_that_arrives_during_the_wait_is_not_read_again(
    app: gimmal.App, is_async: bool, expected: Bill | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    @app.job(result_ttl=60)
    def bill() -> Bill | None:
        return expected

    def run_the_job(*_: object) -> float:
        with ThreadPoolExecutor() as threads:  # outside the event loop
            assert threads.submit(app.drain).result() == 1
        for client in (gimmal.Client, gimmal.AsyncClient):
            monkeypatch.setattr(client, "get_versioned", lambda *_, **__: pytest.fail("the result is read again"))
        return 30.0

    job_id = bill.enqueue()
    monkeypatch.setattr(bill, "_wait_s", run_the_job)
    assert (asyncio.run(bill.result_async(job_id)) if is_async else bill.result(job_id)) == expected


def test_an_id_belongs_to_one_kind_of_job(app: gimmal.App) -> None:
    own, other = (app.job(lambda user: user, name=name, result_ttl=60) for name in ("own", "other"))
    job_id, other_id = own.enqueue("ada"), other.enqueue("bob")
    app.drain()
    assert (app.job_of(job_id), app.job_of(other_id)) == (own, other)
    shard, number, _ = job_id.split("-")
    with pytest.raises(gimmal.JobFailed, match="unknown"):
        own.result(f"{shard}-{number}-{other_id.rpartition('-')[2]}")
    short_id, key = f"{shard}-{number}", f"{app.name}.result:{{{app.name}.own/{shard}}}:{number}"
    assert own.result(job_id) == own.result(short_id) == app.db.get(key) == "ada"
    with pytest.raises(LookupError, match="no job"):
        app.job_of(short_id)


def test_a_job_without_a_result_says_why(app: gimmal.App) -> None:
    @app.job(result_ttl=60)
    def count(value: Any) -> int:
        return value  # type: ignore[no-any-return]

    ids = {"completed": count.enqueue(1), "dead": count.enqueue("one"), "unknown": "{x}" * 1_000}
    with pytest.raises(gimmal.Reject, match="the result cannot be stored"):
        app.drain()
    ids |= {"cancelled": count.enqueue(2), "expired": count.using(expires=0.01).enqueue(3)}
    count.queue.cancel(ids["cancelled"])
    assert app.db.delete_prefix(f"{app.name}.") == 1
    for state, job_id in ids.items():
        with pytest.raises(gimmal.JobFailed, match=state) as raised:
            count.result(job_id, timeout=60)
        assert pickle.loads(pickle.dumps(raised.value)).status.state == state
    with pytest.raises(gimmal.InvalidArgument, match="result_ttl"):
        app.job(lambda: 0).result("0-1")


@pytest.mark.slow
def test_the_fixture_replaces_the_store_of_any_app(gimmal_store: str) -> None:
    app = gimmal.App("shop", url="production.invalid")
    price = app.cached(name="price")(lambda: 3)
    app.job(lambda: price() + 1).enqueue()
    assert app.drain() == gimmal.shared().count("shop.") == 1


def test_the_settings_of_a_producer_last_only_until_a_worker_has_chosen(app: gimmal.App) -> None:
    def after_an_old_producer() -> tuple[object, object]:
        old = gimmal.App(app.name, app.url)
        with gimmal.connect(app.url) as db, db.transaction() as tx:
            old.job(lambda: None, name="send", max_length=50, max_attempts=3).enqueue_in(tx)
        (settings,) = [queue.settings for queue in app.db.queues() if queue.name == send.queue.name]
        return settings["max_length"], settings["max_attempts"]

    send = app.job(lambda: None, name="send")
    assert after_an_old_producer() == (50, 3)
    app.db.declare_queue(send.queue.name, max_attempts=7)  # as a new worker does
    assert after_an_old_producer() == (None, 7)
