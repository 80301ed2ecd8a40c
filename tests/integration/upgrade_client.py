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
_CHANNEL = "news"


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


class _Listener:
    """A subscriber of the channel on which all clients publish their version and the numbers 1, 2, 3 and so on."""

    def __init__(self, db: gimmal.Client, subscription: gimmal.Subscription) -> None:
        self._db, self._subscription = db, subscription
        self._numbers = itertools.count(1)
        self._last_by_version: dict[str, int] = {}
        self._heard_since_gap: set[str] = set()

    def echo(self) -> list[str]:
        """Publish until a message comes back, because a change of leader may lose some. Return whom it has heard."""
        heard = set()
        while True:
            own = [gimmal.__version__, next(self._numbers)]
            self._db.publish(_CHANNEL, own)
            while (item := self._subscription.get(timeout=1.0)) is not None:
                if isinstance(item, gimmal.Gap):
                    self._heard_since_gap.clear()
                    continue
                version, number = item.payload
                self._check(version, number)
                heard.add(version)
                if item.payload == own:
                    return sorted(heard)

    def _check(self, version: str, number: int) -> None:
        last = self._last_by_version.get(version, 0)
        assert number > last, "the message has arrived twice, or out of order"
        assert number == last + 1 or version not in self._heard_since_gap, "messages are missing without a Gap"
        self._last_by_version[version] = number
        self._heard_since_gap.add(version)


def main(seeds: str, name: str) -> None:
    print(json.dumps(gimmal.__version__), flush=True)
    upgrade_jobs.app.url = f"gimmal://{seeds}?timeout={_TIMEOUT_S}"
    with upgrade_jobs.app.db as db, db.subscribe(_CHANNEL) as subscription:
        listener = _Listener(db, subscription)
        for number in itertools.count():
            heard = listener.echo()
            element = f"{name}-{number}"
            print(json.dumps({"element": element, "heard": heard, **_round(db, element, number)}), flush=True)
            if select.select([sys.stdin], [], [], _PAUSE_S)[0] and not (os.read(0, 1) and os.read(0, 1)):
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
