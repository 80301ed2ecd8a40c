"""Job queues and schedulers. A worker runs while the jobs are sent, and each job must run exactly once."""

import asyncio
import json
import logging
import multiprocessing
import os
import time
from datetime import UTC, datetime, timedelta

from redis_packages.caches import configure_django
from redis_packages.pacing import (
    PATIENCE_S,
    STEPS,
    assert_each_ran_once,
    async_steps,
    record,
    recorded,
    steps,
    wait_until,
)

_tasks = []  # asyncio does not keep its tasks alive


def _in_process(function, *arguments):
    """Run a worker that needs a main thread for its signal handlers."""
    multiprocessing.get_context("fork").Process(target=function, args=arguments).start()


def _in_task(coroutine):
    _tasks.append(asyncio.create_task(coroutine))


def _total(numbers):
    return sum(numbers)


def _celery_app(url, **settings):
    from celery import Celery

    app = Celery(broker=url.partition("?")[0])  # kombu takes no options in the URL, and has no timeout
    app.conf.update(worker_proc_alive_timeout=PATIENCE_S, **settings)
    app.task(record, name="record")
    app.task(_total, name="total")
    return app


def _start_celery_worker(app, *options):
    _in_process(app.worker_main, ["worker", "--concurrency=1", "--loglevel=WARNING", "--without-mingle", *options])


def celery(url):
    from celery import chord

    app = _celery_app(url, result_backend=url)
    _start_celery_worker(app)
    task, total = app.tasks["record"], app.tasks["total"]
    results = [chord(task.s(3 * step + part) for part in range(3))(total.s()) for step in steps(STEPS // 3)]
    assert sum(result.get(PATIENCE_S) for result in results) == sum(range(STEPS))
    assert_each_ran_once()


def flower(url):
    import httpx

    def get(path):
        try:
            return browser.get(f"http://flower/api/{path}").json()
        except httpx.ConnectError:
            return None

    def shows_a_new_task():
        """Events are published, so Flower misses those before it subscribes, and may miss those at the kill."""
        task_id = app.send_task("total", [[]]).id
        time.sleep(1.0)
        sent.add(task_id)
        return sent & (get("tasks?state=SUCCESS") or {}).keys()

    os.environ["FLOWER_UNAUTHENTICATED_API"] = "true"
    app, sent = _celery_app(url), set()
    _start_celery_worker(app, "--task-events")
    _in_process(app.start, ["flower", "--unix-socket=flower.socket"])
    browser = httpx.Client(transport=httpx.HTTPTransport(uds="flower.socket"), timeout=PATIENCE_S)
    wait_until(shows_a_new_task)
    for step in steps():
        app.send_task("record", [step])
    assert_each_ran_once()
    sent.clear()
    wait_until(shows_a_new_task)


def django_celery(url):
    options = {"timeout": PATIENCE_S, "transaction_mode": "IMMEDIATE"}  # three processes write to SQLite
    configure_django(
        INSTALLED_APPS=["django_celery_beat", "django_celery_results"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": options}},
        USE_TZ=True,
    )
    from django.core.management import call_command
    from django.db import connections
    from django_celery_beat.models import ClockedSchedule, PeriodicTask
    from django_celery_results.models import TaskResult

    call_command("migrate", verbosity=0)
    connections.close_all()
    app = _celery_app(url, result_backend="django-db")
    _start_celery_worker(app)
    _in_process(app.start, ["beat", "--scheduler=django_celery_beat.schedulers:DatabaseScheduler", "--max-interval=1"])
    count = 9
    for step in steps(count):
        now = ClockedSchedule.objects.create(clocked_time=datetime.now(UTC))
        PeriodicTask.objects.create(name=str(step), task="record", args=f"[{step}]", clocked=now, one_off=True)
        wait_until(lambda step=step: TaskResult.objects.filter(status="SUCCESS", result=str(step)).exists())
    assert_each_ran_once(count)


def redbeat(url):
    from redbeat import RedBeatSchedulerEntry

    app = _celery_app(url, redbeat_redis_url=url, redbeat_lock_timeout=PATIENCE_S)
    _start_celery_worker(app)
    _in_process(app.start, ["beat", "--scheduler=redbeat.RedBeatScheduler", "--max-interval=1"])
    for step in steps():
        last_run_at = datetime.now(UTC) - timedelta(days=2)
        RedBeatSchedulerEntry(str(step), "record", timedelta(days=1), [step], app=app, last_run_at=last_run_at).save()
    assert_each_ran_once()


def _rq_queue(url):
    import redis
    from rq import Queue, Worker

    _in_process(lambda: Worker(["default"], connection=redis.from_url(url)).work(logging_level="WARNING"))
    return Queue(connection=redis.from_url(url))


def _assert_rq_has_finished(queue, jobs):
    assert_each_ran_once(len(jobs))
    wait_until(lambda: queue.finished_job_registry.count == len(jobs))
    assert [job.return_value() for job in jobs] == list(range(len(jobs)))


def rq(url):
    queue = _rq_queue(url)
    _assert_rq_has_finished(queue, [queue.enqueue(record, step, result_ttl=3_600) for step in steps()])


def rq_enqueue_many(url):
    queue, jobs, size = _rq_queue(url), [], 45
    for step in steps(3):
        numbers = range(step * size, (step + 1) * size)
        jobs += queue.enqueue_many([queue.prepare_data(record, [number], result_ttl=3_600) for number in numbers])
    _assert_rq_has_finished(queue, jobs)


def huey(url):
    from huey import RedisHuey

    app = RedisHuey(url=url)
    task = app.task()(record)
    _in_process(lambda: app.create_consumer(workers=2, periodic=False).run())
    results = [task.schedule([step], delay=1) if step % 5 == 0 else task(step) for step in steps()]
    assert [result.get(blocking=True, timeout=PATIENCE_S) for result in results] == list(range(STEPS))
    assert_each_ran_once()


def dramatiq(url):
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=url)
    broker.add_middleware(Results(backend=RedisBackend(url=url), result_ttl=3_600_000))
    actor = dramatiq.actor(record, broker=broker, store_results=True)
    dramatiq.set_broker(broker)
    dramatiq.Worker(broker, worker_threads=2).start()
    messages = [actor.send(step) for step in steps()]
    assert_each_ran_once()
    broker.join("default")
    assert [message.get_result(block=True, timeout=4_000) for message in messages] == list(range(STEPS))


async def taskiq(url):
    from taskiq.api import run_receiver_task
    from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend

    broker = ListQueueBroker(url).with_result_backend(RedisAsyncResultBackend(url))
    task = broker.register_task(record, "record")
    await broker.startup()
    _in_task(run_receiver_task(broker))
    sent = [await task.kiq(step) async for step in async_steps()]
    assert [(await each.wait_result(timeout=PATIENCE_S)).return_value for each in sent] == list(range(STEPS))
    assert_each_ran_once()


async def arq(url):
    from arq import Worker, create_pool
    from arq.connections import RedisSettings
    from arq.worker import func

    async def job(_context, number):
        return record(number)

    settings = RedisSettings.from_dsn(url)
    _in_task(Worker([func(job, name="job")], redis_settings=settings, handle_signals=False).async_run())
    pool = await create_pool(settings)
    jobs = [await pool.enqueue_job("job", step) async for step in async_steps()]
    assert [await each.result(PATIENCE_S) for each in jobs] == list(range(STEPS))
    assert_each_ran_once()


async def saq(url):
    from saq import Queue, Status, Worker

    async def job(_context, *, number):
        return record(number)

    queue = Queue.from_url(url)
    _in_task(Worker(queue, [("job", job)], concurrency=2, dequeue_timeout=1).start())
    jobs = [await queue.enqueue("job", number=step, timeout=600, ttl=3_600) async for step in async_steps()]
    await asyncio.to_thread(assert_each_ran_once)
    for each in jobs:
        while each.status != Status.COMPLETE:
            await each.refresh()
    assert [each.result for each in jobs] == list(range(STEPS))


async def bullmq(url):
    from bullmq import Queue, Worker

    async def process(job, _token):
        return record(job.data["number"])

    queue = Queue("numbers", {"connection": url})
    _tasks.append(Worker("numbers", process, {"connection": url}))
    async for step in async_steps():
        await queue.add("job", {"number": step})
    await asyncio.to_thread(assert_each_ran_once)
    while await queue.getCompletedCount() < STEPS:
        await asyncio.sleep(0.2)
    assert sorted(job.returnvalue for job in await queue.getCompleted()) == list(range(STEPS))


async def docket(url):
    from docket import Docket, Worker

    async def job(number):
        record(number)

    class Exit(logging.StreamHandler):
        """The worker logs an error of its server, and then tries again for ever."""

        def emit(self, entry):
            super().emit(entry)
            if entry.exc_info:
                os._exit(1)

    logging.getLogger("docket").addHandler(Exit())
    async with Docket(url=url) as docket, Worker(docket) as worker:
        async for step in async_steps():
            await docket.add(job)(step)
            await worker.run_until_finished()
    assert_each_ran_once()


def apscheduler(url):
    import redis
    from apscheduler.jobstores.redis import RedisJobStore
    from apscheduler.schedulers.background import BackgroundScheduler

    store = RedisJobStore(connection_pool=redis.ConnectionPool.from_url(url))
    scheduler = BackgroundScheduler(jobstores={"default": store})
    scheduler.start()
    for step in steps():
        scheduler.add_job(record, args=[step], misfire_grace_time=None)
    assert_each_ran_once()
    wait_until(lambda: not scheduler.get_jobs())


def scrapy_redis(url):
    import redis
    import scrapy
    from scrapy.crawler import CrawlerProcess

    pages = steps()

    class Spider(scrapy.Spider):
        name = "site"
        start_urls = ("data:,0",)

        def parse(self, response):
            yield {"page": record(next(pages))}
            for page in {1, min(int(response.text) + 1, STEPS - 1)}:  # the filter of duplicates drops the first link
                yield scrapy.Request(f"data:,{page}")

    settings = {
        "REDIS_URL": url,
        "SCHEDULER": "scrapy_redis.scheduler.Scheduler",
        "DUPEFILTER_CLASS": "scrapy_redis.dupefilter.RFPDupeFilter",
        "ITEM_PIPELINES": {"scrapy_redis.pipelines.RedisPipeline": 1},
        "TELNETCONSOLE_ENABLED": False,
        "LOG_LEVEL": "WARNING",
    }
    process = CrawlerProcess(settings)
    process.crawl(Spider)
    process.start()
    items = redis.from_url(url).lrange("site:items", 0, -1)
    assert sorted(json.loads(item)["page"] for item in items) == recorded() == list(range(STEPS))
