"""A web process of the shop. It makes paced calls until its input is closed, and notes how each has ended."""

import itertools
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import redis
import rq

import gimmal
from tests.integration.faults.week import application
from tests.integration.faults.week.application import CRAWLER, SALE, VERSION, Order, app, journal, payload_of
from tests.integration.faults.week.journal import FULL, LATE, OK, UNAVAILABLE, UNKNOWN

RUSH_THREADS = 3

db = app.db
mails = rq.Queue(connection=redis.Redis.from_url(os.environ["RQ_REDIS_URL"]))
numbers = itertools.count()
stopping = threading.Event()


@app.cached(ttl=3_600, name="page")
def render(path: str) -> bytes:
    if path.startswith("popular"):
        journal.add("rendered", path)
    return payload_of(path)


def browse(_name: str) -> None:
    crawl(f"popular-{random.randrange(20)}")


def crawl(name: str) -> None:
    assert render(name) == payload_of(name), "the cache has returned another page"


def login(name: str) -> None:
    db.set(f"session:{name}", payload_of(name), ttl=86_400)


def order(name: str) -> None:
    ordered = Order(name, payload_of(name))
    if VERSION > 1 and random.random() < 0.1:
        application.wrap_gift.enqueue(ordered)
    else:
        journal.add("id of charge", name, application.charge.enqueue(ordered))


def inquire(name: str) -> None:
    offer = application.write_offer.result(application.write_offer.enqueue(name, number=VERSION), timeout=10)
    assert offer == payload_of(f"{name}-{VERSION}"), "the job has another result"


def mail(name: str) -> None:
    mails.enqueue(application.send_mail, name, payload_of(name), job_id=name)


def restock(name: str) -> None:
    with db.lock("stock") as lock:
        journal.add("holds lock", name, lock.token)
        time.sleep(1.5)  # more than half of the pace, so that the two web processes contend
        journal.add("holds lock", name, lock.token)


def announce(name: str) -> None:
    db.publish("news", [name, payload_of(name)])


def outcome_of(call: Callable[[str], None], name: str) -> str:
    try:
        call(name)
    except (gimmal.OutOfMemory, redis.OutOfMemoryError):
        return FULL
    except (gimmal.Unavailable, redis.exceptions.TryAgainError):
        return UNAVAILABLE
    except gimmal.OperationTimeout as error:
        return UNKNOWN if error.maybe_applied else UNAVAILABLE
    except (redis.TimeoutError, redis.ConnectionError):
        return UNKNOWN
    except Exception as error:  # noqa: BLE001 - the checks report it
        return LATE if call is inquire and isinstance(error, TimeoutError) else repr(error)
    return OK


def repeat(call: Callable[[str], None], every_s: float, during: Path | None = None) -> None:
    due_s = time.monotonic() + random.uniform(0, every_s)
    while not stopping.wait(due_s - time.monotonic()):
        due_s = time.monotonic() + every_s
        if during is None or during.exists():
            name = f"{call.__name__}-{os.getpid()}-{next(numbers)}"
            journal.add(call.__name__, name, outcome_of(call, name))


def main() -> None:
    logging.basicConfig(format="%(asctime)s [%(process)d] %(message)s")
    steady = [(browse, 1), (order, 2), (inquire, 4), (announce, 1), (restock, 2.5), (login, 8), (mail, 8)]
    rushes = [(order, 0.2, SALE), (crawl, 0.2, CRAWLER)] * RUSH_THREADS
    threads = [threading.Thread(target=repeat, args=load) for load in (*steady, *rushes)]
    for thread in threads:
        thread.start()
    journal.add("web started", f"version {VERSION}", os.getpid())
    sys.stdin.read()
    stopping.set()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
