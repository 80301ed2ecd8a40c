"""The load of a rolling upgrade: `upgrade_client.py SEEDS NAME` writes all kinds of data until its input is closed.

It prints its version, and then one line of JSON for each round, when all calls of the round have returned. It ends with
the first error: a rolling upgrade must cause none. It uses only the public API, because earlier releases run it too.
One byte of input pauses it after its round, and the next one lets it continue.
"""

import itertools
import json
import os
import select
import sys
import time
from typing import Any

import gimmal
from tests.integration import upgrade_jobs

_PAUSE_S = 0.1
_TIMEOUT_S = 30.0
_ACCOUNTS = 8


def _round(db: gimmal.Client, element: str, number: int) -> dict[str, Any]:
    result_by_id = upgrade_jobs.enqueue_round(element)
    assert db.set(f"key:{element}", element, nx=True), "the write was applied twice"
    begun_at = time.monotonic()
    counter = db.incr("counter"), begun_at, time.monotonic()
    assert db.sadd("set", element) == 1, "the write was applied twice"
    assert db.zincrby("scores", 1, element) == 1, "the write was applied twice"
    db.rpush("list", element)
    begun_at = time.monotonic()
    field = db.hincrby("hash", "field"), begun_at, time.monotonic()
    amounts = {f"account:{number % _ACCOUNTS}": -number, f"account:{(number + 1) % _ACCOUNTS}": number}

    def transfer(tx: Any) -> None:
        for account, amount in amounts.items():
            tx.set(account, tx.get(account, 0) + amount)
        tx.incr(f"receipt:{element}")

    db.transact(transfer)

    @db.cached(ttl=3_600, name="page")
    def render(_path: str) -> bytes:
        return os.urandom(16)

    assert render(element) == render(element), "the result was not cached"
    queue, consumed = db.queue("jobs"), []
    produced = queue.produce(element)
    if number % 4:  # the other messages stay, and a later version delivers them
        for message in queue.consume_many(1, timeout=_TIMEOUT_S):
            queue.ack(message)
            consumed.append((message.payload, message.id, message.token))
    for job_id, result in result_by_id.items():
        assert upgrade_jobs.read.result(job_id, _TIMEOUT_S) == result
    return {"counter": counter, "field": field, "amounts": amounts, "produced": produced, "consumed": consumed}


def _echo(db: gimmal.Client, subscription: gimmal.Subscription, channel: str, last: int) -> int:
    """Publish the numbers after `last` until one arrives, and return it. A change of leader may lose messages."""
    number = last
    while True:
        number += 1
        db.publish(channel, number)
        while (item := subscription.get(timeout=1.0)) is not None:
            if isinstance(item, gimmal.ChannelMessage):
                assert item.payload > last, "the message has arrived twice, or out of order"
                last = item.payload
                if last == number:
                    return number


def main(seeds: str, name: str) -> None:
    print(json.dumps(gimmal.__version__), flush=True)
    upgrade_jobs.app.url = f"gimmal://{seeds}?timeout={_TIMEOUT_S}"
    with upgrade_jobs.app.db as db, db.subscribe(name) as subscription:
        published = 0
        for number in itertools.count():
            published = _echo(db, subscription, name, published)
            element = f"{name}-{number}"
            print(json.dumps({"element": element, **_round(db, element, number)}), flush=True)
            if select.select([sys.stdin], [], [], _PAUSE_S)[0] and not (os.read(0, 1) and os.read(0, 1)):
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
