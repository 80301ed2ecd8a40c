"""A web process of the shop. It makes paced calls until its input is closed, and notes how each has ended.

Like a server of WebSockets, it subscribes to the news, and to a channel for each of its users. So each deployment
replaces hundreds of subscriptions.
"""

import itertools
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import redis
import rq

import gimmal
from tests.integration.faults.week import application
from tests.integration.faults.week.application import (
    ARTICLE_PREFIX,
    ARTICLES,
    CRAWLER,
    DRAFTS,
    SALE,
    VERSION,
    Order,
    app,
    journal,
    listen_to_news,
    payload_of,
    words_of,
)
from tests.integration.faults.week.checks import JANITOR_LEASE_S, PAUSE_MAX_S
from tests.integration.faults.week.journal import FULL, LATE, OK, UNAVAILABLE, UNKNOWN, select

RUSH_THREADS = 3
USERS = 200
COUNTERS = [f"shop.views:{number}" for number in range(64)]
READS_PER_VIEW = 12

db = app.db
reader = gimmal.connect(os.environ["GIMMAL_URL"])
"""It never writes, so no reply to a write tells it of a new leader. Only `view` uses it, from one thread."""
mails = rq.Queue(connection=redis.Redis.from_url(os.environ["RQ_REDIS_URL"]))
numbers = itertools.count()
stopping = threading.Event()
sessions: set[str] = set()
confirmed_by_counter: dict[str, int] = {}
subscription_by_channel: dict[str, gimmal.Subscription] = {}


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
    sessions.add(f"session:{name}")


def order(name: str) -> None:
    ordered = Order(name, payload_of(name))
    if VERSION > 1 and random.random() < 0.1:
        application.wrap_gift.enqueue(ordered)
    else:
        journal.add("id of charge", name, application.charge.enqueue(ordered))


def inquire(name: str) -> None:
    offer = application.write_offer.result(application.write_offer.enqueue(name, number=VERSION), timeout=10)
    assert offer == payload_of(f"{name}-{VERSION}"), "the job has another result"


def chat(name: str) -> None:
    """A busy tenant asks three questions, and then a quiet one asks one. Read the answers as they are written."""
    tenant_by_question = {f"{name} {part}": f"{name} {part[:-1]}" for part in ("busy1", "busy2", "busy3", "quiet1")}
    with db.transaction() as tx:
        for question, tenant in tenant_by_question.items():
            application.write_answer.using(tenant=tenant).enqueue_in(tx, question, tenant)
    until_s = time.monotonic() + 15
    for question in tenant_by_question:
        after = None
        for word in words_of(question):  # like a browser that reconnects after each event
            entries = db.follow(f"shop.answer:{question}", after=after, timeout=max(0, until_s - time.monotonic()))
            if (entry := next(entries, None)) is None:
                raise TimeoutError
            assert entry.value == word, "a stream has skipped or repeated a word"
            after = entry.id


def ship(name: str) -> None:
    application.send_parcel.enqueue(name, has_fallback=random.random() < 0.5)


def mail(name: str) -> None:
    mails.enqueue(application.send_mail, name, payload_of(name), job_id=name)


def restock(name: str) -> None:
    with db.lock("stock") as lock:
        journal.add("holds lock", name, lock.token)
        time.sleep(1.5)  # more than half of the pace, so that the two web processes contend
        journal.add("holds lock", name, lock.token)


def campaign() -> None:
    """Be the janitor for terms that outlast the lease. Note times at which the lock was held for certain."""
    while not stopping.wait(0.2):
        with suppress(gimmal.GimmalError), db.lock("janitor", lease=JANITOR_LEASE_S, renew=True, timeout=1) as lock:
            ends_s = time.monotonic() + 3 * JANITOR_LEASE_S
            while not stopping.wait(0.5) and (now_s := time.monotonic()) < ends_s and lock.is_held:
                journal.add("janitor", "sweeps", (now_s, lock.token))


class Form(dict):
    """Like Django's `request.POST`, it runs Python while it is stored, so other threads store values meanwhile."""

    def items(self):
        time.sleep(0.2)
        return super().items()


def submit(name: str) -> None:
    value = {"before": name, "form": Form(name=name), "after": [name]}
    db.set(f"shop.form:{name}", value, ttl=120)
    assert db.get(f"shop.form:{name}") == value, "a value has parts of another one"


def announce(name: str) -> None:
    journal.add("announcing", name)
    db.publish("news", [name, payload_of(name)])


def notify(name: str) -> None:
    """Send a message to a user of this process, and wait for it. After a gap it may be lost, so send it again."""
    channel, subscription = random.choice(list(subscription_by_channel.items()))
    db.publish(channel, name)
    while (item := subscription.get(timeout=PAUSE_MAX_S)) is not None:
        if isinstance(item, gimmal.Gap):
            db.publish(channel, name)
        elif item.payload == name:
            return
    raise AssertionError("a user has got neither the message nor a gap")


def audit(_name: str) -> None:
    """Scan all partitions for sessions, and one for articles while other keys of that partition are deleted."""
    confirmed = sessions.copy()
    assert confirmed <= set(db.scan("session:")), "a scan has missed sessions"
    articles = db.scan(ARTICLE_PREFIX)
    first = next(articles)
    db.delete_many(random.sample(DRAFTS, 3))  # between two pages
    assert {first, *articles} == ARTICLES, "a scan has missed articles"
    assert db.count(ARTICLE_PREFIX) == len(ARTICLES), "the count of the articles is wrong"


def view(name: str) -> None:
    """Raise a counter. Then read it and some others with both clients: none may be below what a write has returned."""
    raised = random.choice(COUNTERS)
    confirmed_by_counter[raised] = db.incr(raised)
    counters = [raised, *random.choices(list(confirmed_by_counter), k=READS_PER_VIEW - 1)]
    direct_reads = reader._current_network_client().direct_reads
    before = direct_reads.answered
    for counter, client in itertools.product(counters, (reader, db)):
        if (found := client.get(counter, 0)) < confirmed_by_counter[counter]:
            journal.add("stale read", f"{counter} was {found} after {confirmed_by_counter[counter]}")
    # Other threads use `db` too, so only the count of `reader` tells which way these reads have taken.
    journal.add("checked reads", name, (direct_reads.answered - before, len(counters)))


def subscribe(channel: str) -> None:
    if channel == "news":
        listen_to_news(db, journal)
    else:
        subscription_by_channel[channel] = db.subscribe(channel)


def wait_for_the_last_news() -> None:
    """A channel keeps its order. So once a later message has come, each earlier one has come or has left a gap."""
    journal.add("leaving", "news")
    name = f"farewell-{os.getpid()}"
    while not any((one.name, one.process) == (name, os.getpid()) for one in select(journal.read(), "heard")):
        outcome_of(announce, name)
        time.sleep(0.5)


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
        return LATE if call in (inquire, chat) and isinstance(error, TimeoutError) else repr(error)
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
    steady += [(notify, 2), (audit, 8), (view, 1), (chat, 4), (submit, 1), (submit, 1.1), (ship, 4)]
    rushes = [(order, 0.2, SALE), (crawl, 0.2, CRAWLER)] * RUSH_THREADS
    threads = [threading.Thread(target=repeat, args=load) for load in (*steady, *rushes)]
    threads.append(threading.Thread(target=campaign))
    for channel in ("news", *(f"user:{os.getpid()}-{number}" for number in range(USERS))):
        while (outcome := outcome_of(subscribe, channel)) != OK:
            assert outcome in (UNAVAILABLE, UNKNOWN), outcome  # a failover may outlast a timeout
    for thread in threads:
        thread.start()
    journal.add("web started", f"version {VERSION}", os.getpid())
    sys.stdin.read()
    stopping.set()
    for thread in threads:
        thread.join()
    wait_for_the_last_news()


if __name__ == "__main__":
    main()
