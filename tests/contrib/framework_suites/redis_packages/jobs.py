"""Job queues and schedulers. Each job must succeed exactly once.

A backlog is due when the worker starts, and its first job fails once. More jobs are sent while the node is killed.
"""

import asyncio
import json
import multiprocessing
import os
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from redis_packages.caches import configure_django
from redis_packages.pacing import (
    PATIENCE_S,
    PAYLOAD,
    SIZE,
    STEPS,
    assert_each_ran_once,
    async_steps,
    record,
    recorded,
    steps,
    wait_for_records,
    wait_until,
)

_tasks = []  # asyncio does not keep its tasks alive


JOBS = SIZE + STEPS


def job(number, payload):
    if number == 0 and not Path("failed").exists():
        Path("failed").touch()
        raise OSError("the first attempt fails")
    return record(number, payload)


def _wait_for_workers():
    wait_for_records(SIZE // 3)


def _later_jobs():
    _wait_for_workers()
    return (SIZE + step for step in steps())


async def _async_later_jobs():
    await asyncio.to_thread(_wait_for_workers)
    async for step in async_steps():
        yield SIZE + step


def _in_process(function, *arguments):
    """Run a worker that needs a main thread for its signal handlers."""
    multiprocessing.get_context("fork").Process(target=function, args=arguments).start()


def _in_task(coroutine):
    _tasks.append(asyncio.create_task(coroutine))


def _echo(value):
    return value


def _celery_app(url, **settings):
    from celery import Celery

    app = Celery(broker=url)
    app.conf.update(**settings)
    app.task(job, name="job", autoretry_for=[OSError], default_retry_delay=1)
    app.task(_echo, name="echo")
    return app


def _start_celery_worker(app, *options):
    _in_process(app.worker_main, ["worker", *options])


def celery(url):
    from celery import chord

    app = _celery_app(url, result_backend=url)
    task, echo = app.tasks["job"], app.tasks["echo"]
    for number in range(SIZE):
        task.apply_async([number, PAYLOAD], eta=datetime.now(UTC), ignore_result=True)
    _start_celery_worker(app)
    results = [chord([task.s(number, PAYLOAD), echo.s(PAYLOAD)])(echo.s()) for number in _later_jobs()]
    assert_each_ran_once(JOBS)
    assert [result.get(PATIENCE_S) for result in results] == [[number, PAYLOAD] for number in range(SIZE, JOBS)]


def flower(url):
    import httpx

    def get(path):
        try:
            return browser.get(f"http://flower/api/{path}").json()
        except httpx.ConnectError:
            return None

    def shows_a_new_task():
        """Events are published, so Flower misses those before it subscribes, and may miss those at the kill."""
        task_id = app.send_task("echo", [PAYLOAD]).id
        time.sleep(1.0)
        sent.add(task_id)
        return sent & (get("tasks?state=SUCCESS") or {}).keys()

    os.environ["FLOWER_UNAUTHENTICATED_API"] = "true"
    app, sent = _celery_app(url), set()
    for number in range(SIZE):
        app.send_task("job", [number, PAYLOAD])
    _start_celery_worker(app, "--task-events")
    _in_process(app.start, ["flower", "--unix-socket=flower.socket"])
    browser = httpx.Client(transport=httpx.HTTPTransport(uds="flower.socket"), timeout=PATIENCE_S)
    wait_until(lambda: get("tasks?limit=1") or shows_a_new_task())
    for number in _later_jobs():
        app.send_task("job", [number, PAYLOAD])
    assert_each_ran_once(JOBS)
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
    from django_celery_beat.models import IntervalSchedule, PeriodicTask
    from django_celery_results.models import TaskResult

    call_command("migrate", verbosity=0)
    daily = IntervalSchedule.objects.create(every=1, period=IntervalSchedule.DAYS)
    last = datetime.now(UTC) - timedelta(days=2)
    PeriodicTask.objects.bulk_create(
        PeriodicTask(name=str(number), task="job", args=json.dumps([number, PAYLOAD]), interval=daily, last_run_at=last)
        for number in range(SIZE)
    )
    connections.close_all()
    app = _celery_app(url, result_backend="django-db")
    _start_celery_worker(app)
    _in_process(app.start, ["beat", "--scheduler=django_celery_beat.schedulers:DatabaseScheduler", "--max-interval=1"])
    for number in _later_jobs():
        app.send_task("job", [number, PAYLOAD])
    assert_each_ran_once(JOBS)
    wait_until(lambda: TaskResult.objects.filter(status="SUCCESS").count() == JOBS)


def redbeat(url):
    from redbeat import RedBeatSchedulerEntry

    def add(number):
        last = datetime.now(UTC) - timedelta(days=2)
        RedBeatSchedulerEntry(
            str(number), "job", timedelta(days=1), [number, PAYLOAD], app=app, last_run_at=last
        ).save()

    # This is the default timeout of the lock. The short interval would reduce it to 5 s, less than the backlog takes.
    app = _celery_app(url, redbeat_redis_url=url, redbeat_lock_timeout=1_500)
    for number in range(SIZE):
        add(number)
    _start_celery_worker(app)
    _in_process(app.start, ["beat", "--scheduler=redbeat.RedBeatScheduler", "--max-interval=1"])
    for number in _later_jobs():
        add(number)
    assert_each_ran_once(JOBS)


def rq(url):
    import redis
    from rq import Queue, Retry, Worker

    def work():
        Worker(["default"], connection=redis.from_url(url)).work(logging_level="WARNING", with_scheduler=True)

    queue = Queue(connection=redis.from_url(url))
    for number in range(SIZE):
        queue.enqueue_at(datetime.now(UTC), job, number, PAYLOAD, retry=Retry(1, interval=1))
    for _ in range(3):
        _in_process(work)
    jobs = [queue.enqueue(job, number, PAYLOAD) for number in _later_jobs()]
    assert_each_ran_once(JOBS)
    wait_until(lambda: [each.return_value() for each in jobs] == list(range(SIZE, JOBS)))
    assert all(each in queue.finished_job_registry for each in jobs)


def rq_enqueue_many(url):
    import redis
    from rq import Queue

    queue = Queue(connection=redis.from_url(url))
    for _ in steps(2):  # together, the jobs exceed the bytes of a block
        queue.enqueue_many([queue.prepare_data(job, [number, PAYLOAD]) for number in range(SIZE // 2)])
    assert (queue.count, queue.empty(), queue.count) == (SIZE, SIZE, 0)


def huey(url):
    from huey import RedisHuey

    app = RedisHuey(url=url)
    task = app.task(retries=1, retry_delay=1)(job)
    for number in range(SIZE):
        app.add_schedule(task.s(number, PAYLOAD))  # as a consumer does with a delayed task
    _in_process(lambda: app.create_consumer().run())
    results = [task.schedule([number, PAYLOAD], delay=1) for number in _later_jobs()]
    assert_each_ran_once(JOBS)
    assert [result.get(blocking=True, timeout=PATIENCE_S) for result in results] == list(range(SIZE, JOBS))


def dramatiq(url):
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=url)
    broker.add_middleware(Results(backend=RedisBackend(url=url)))
    actor = dramatiq.actor(job, broker=broker, store_results=True, min_backoff=1_000)
    dramatiq.set_broker(broker)
    for number in range(SIZE):
        actor.send_with_options(args=(number, PAYLOAD), delay=1)
    dramatiq.Worker(broker).start()
    messages = [actor.send(number, PAYLOAD) for number in _later_jobs()]
    assert_each_ran_once(JOBS)
    broker.join("default")
    assert [message.get_result(block=True) for message in messages] == list(range(SIZE, JOBS))


async def taskiq(url):
    from taskiq_redis import ListQueueBroker

    await _taskiq(ListQueueBroker(url), url)


async def taskiq_stream(url):
    from taskiq_redis import RedisStreamBroker

    await _taskiq(RedisStreamBroker(url), url)


async def _taskiq(broker, url):
    from taskiq import SimpleRetryMiddleware
    from taskiq.api import run_receiver_task
    from taskiq_redis import RedisAsyncResultBackend

    broker = broker.with_result_backend(RedisAsyncResultBackend(url))
    broker.add_middlewares(SimpleRetryMiddleware())
    task = broker.register_task(job, "job", retry_on_error=True)
    await broker.startup()
    for number in range(SIZE):
        await task.kiq(number, PAYLOAD)
    _in_task(run_receiver_task(broker))
    sent = [await task.kiq(number, PAYLOAD) async for number in _async_later_jobs()]
    await asyncio.to_thread(assert_each_ran_once, JOBS)
    assert [(await each.wait_result(timeout=PATIENCE_S)).return_value for each in sent] == list(range(SIZE, JOBS))


async def arq(url):
    from arq import Retry, Worker, create_pool
    from arq.connections import RedisSettings
    from arq.worker import func

    async def process(_context, number, payload):
        try:
            return job(number, payload)
        except OSError:
            raise Retry(defer=1) from None

    settings = RedisSettings.from_dsn(url)
    pool = await create_pool(settings)
    for number in range(SIZE):
        await pool.enqueue_job("job", number, PAYLOAD)
    _in_task(Worker([func(process, name="job")], redis_settings=settings, handle_signals=False).async_run())
    jobs = [await pool.enqueue_job("job", number, PAYLOAD) async for number in _async_later_jobs()]
    await asyncio.to_thread(assert_each_ran_once, JOBS)
    assert [await each.result(PATIENCE_S) for each in jobs] == list(range(SIZE, JOBS))


async def saq(url):
    from saq import Queue, Status, Worker

    async def process(_context, *, number, payload):
        return job(number, payload)

    queue = Queue.from_url(url)
    await queue.sweep(lock=3_600)  # a sweep repeats a job that is just starting, also on Redis
    for number in range(SIZE):  # without a delay, SAQ both queues the retry and schedules it again
        await queue.enqueue("job", number=number, payload=PAYLOAD, scheduled=int(time.time()), retries=2, retry_delay=1)
    _in_task(Worker(queue, [("job", process)]).start())
    jobs = [await queue.enqueue("job", number=number, payload=PAYLOAD) async for number in _async_later_jobs()]
    try:
        await asyncio.to_thread(wait_for_records, JOBS)
    except AssertionError:  # a job whose BLMOVE has timed out needs the sweeper, and now no other job is starting
        await queue.redis.delete(queue.namespace("sweep"))
        print(len(await queue.sweep(lock=3_600)), "jobs were swept")
    await asyncio.to_thread(assert_each_ran_once, JOBS)
    for each in jobs:
        while each.status != Status.COMPLETE:
            await each.refresh()
    assert [each.result for each in jobs] == list(range(SIZE, JOBS))


async def bullmq(url):
    from bullmq import Queue, Worker

    async def process(taken, _token):
        return job(**taken.data)

    queue = Queue("numbers", {"connection": url})
    for number in range(SIZE):
        await queue.add("job", {"number": number, "payload": PAYLOAD}, {"delay": 1, "attempts": 2})
    _tasks.append(Worker("numbers", process, {"connection": url}))
    async for number in _async_later_jobs():
        await queue.add("job", {"number": number, "payload": PAYLOAD})
    await asyncio.to_thread(assert_each_ran_once, JOBS)
    while await queue.getCompletedCount() < JOBS:
        await asyncio.sleep(0.2)
    latest = await queue.getCompleted(0, STEPS - 1)
    assert [each.returnvalue == each.data["number"] for each in latest] == [True] * STEPS


def sidekiq(url):
    def send(number):
        print(number, file=producer.stdin, flush=True)
        assert producer.stdout.readline() == "sent\n"

    os.environ.update(REDIS_URL=url, PAYLOAD=PAYLOAD)
    application = Path(__file__).with_name("sidekiq_jobs.rb")
    producer = subprocess.Popen(["ruby", application], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    for number in range(SIZE):
        send(number)
    _tasks.append(subprocess.Popen(["sidekiq", "--require", application]))
    for number in _later_jobs():
        send(number)
    assert_each_ran_once(JOBS)


async def docket(url):
    from docket import Docket, Retry, Worker

    async def process(number, payload, _retry=Retry(attempts=2)):  # noqa: B008
        job(number, payload)

    async with Docket(url=url) as docket:
        for number in range(SIZE):
            await docket.add(process)(number, PAYLOAD)
        async with Worker(docket) as worker:
            _in_task(worker.run_forever())
            async for number in _async_later_jobs():
                await docket.add(process)(number, PAYLOAD)
            await asyncio.to_thread(assert_each_ran_once, JOBS)


def apscheduler(url):
    import redis
    from apscheduler.jobstores.redis import RedisJobStore
    from apscheduler.schedulers.background import BackgroundScheduler

    store = RedisJobStore(connection_pool=redis.ConnectionPool.from_url(url))
    scheduler = BackgroundScheduler(jobstores={"default": store})
    scheduler.start(paused=True)
    for number in range(SIZE):
        scheduler.add_job(record, args=[number, PAYLOAD], misfire_grace_time=None)
    scheduler.resume()
    for number in _later_jobs():
        scheduler.add_job(record, args=[number, PAYLOAD], misfire_grace_time=None)
    assert_each_ran_once(JOBS)
    wait_until(lambda: not scheduler.get_jobs())


def scrapy_redis(url):
    import redis
    import scrapy
    from scrapy.crawler import CrawlerProcess
    from scrapy.downloadermiddlewares.retry import get_retry_request

    pace = steps(SIZE)

    class Spider(scrapy.Spider):
        name = "site"
        start_urls = ("data:,index",)

        def parse(self, response):
            for page in [*range(SIZE), 1]:  # the filter of duplicates drops the last link
                self.crawler.engine.crawl(scrapy.Request(f"data:,{page}", self.store, cb_kwargs={"payload": PAYLOAD}))

        def store(self, response, payload):
            try:
                page = job(int(response.text), payload)
            except OSError as error:
                return get_retry_request(response.request, spider=self, reason=error)
            next(pace)
            return {"page": page, "text": payload}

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
    assert sorted(json.loads(item)["page"] for item in items) == recorded() == list(range(SIZE))
