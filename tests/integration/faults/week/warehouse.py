"""The only writer of the keys of `shelves.py`, which therefore knows what each of them must contain.

Its client is patient, so each call is either confirmed or refused. The journal gets the digest of each state of a
shelf, with which the checks compare a backup and the data at the end.
"""

from random import Random
from typing import Any

import gimmal
from tests.integration.faults.week.journal import FULL, Journal
from tests.integration.faults.week.shelves import CALLS_BY_SHELF, Call, Model, digest_of, first_calls, kind_of

WRITE_PAUSE_S = 1.0
READ_EVERY = 20  # confirmed calls


def read(db: gimmal.Client, prefix: str) -> dict[str, Any]:
    """Return the value of each key of a shelf."""
    read_by_kind = {
        "hash": db.hgetall,
        "set": lambda key: sorted(db.smembers(key)),
        "zset": lambda key: db.zrange(key, 0, -1, withscores=True),
        "list": lambda key: db.lrange(key, 0, -1),
    }
    keys = list(db.scan(prefix))
    values = db.get_many([key for key in keys if kind_of(key) == "value"])
    return values | {key: read_by_kind[kind_of(key)](key) for key in keys if kind_of(key) != "value"}


def digests(db: gimmal.Client) -> dict[str, str]:
    return {prefix: digest_of(read(db, prefix)) for prefix in CALLS_BY_SHELF}


class Shelf:
    """Makes the calls for one prefix, in the store and in a model."""

    def __init__(self, db: gimmal.Client, journal: Journal, prefix: str) -> None:
        self._db, self._journal, self._prefix = db, journal, prefix
        self._model = Model()
        self._calls = CALLS_BY_SHELF[prefix](prefix, Random(prefix), self._model)
        self._unconfirmed: Call | None = None
        self._confirmed = 0
        for _ in range(first_calls(prefix)):
            method, *arguments = self._plan()
            getattr(db, method)(*arguments)
        self._digest = digest_of(self._model.contents())
        journal.add("shelf has", prefix, self._digest)

    def write(self) -> None:
        """Make the next call, or repeat one that was refused. Now and then, read all keys."""
        if self._unconfirmed is None:
            self._unconfirmed = self._plan()
            self._digest = digest_of(self._model.contents())
            self._journal.add("shelf may have", self._prefix, self._digest)
        method, *arguments = self._unconfirmed
        kind = "append" if method == "rpush" else "shelve"  # a full node refuses list items as early as jobs
        try:
            getattr(self._db, method)(*arguments)
        except gimmal.OutOfMemory:
            self._journal.add(kind, self._prefix, FULL)
            return
        self._unconfirmed = None
        self._journal.add("shelf has", self._prefix, self._digest)
        self._journal.add(kind, self._prefix)
        self._confirmed += 1
        if self._confirmed % READ_EVERY == 0:
            self._compare()

    def _plan(self) -> Call:
        method, *arguments = call = next(self._calls)
        getattr(self._model, method)(*arguments)
        return call

    def _compare(self) -> None:
        found, expected = read(self._db, self._prefix), self._model.contents()
        for key in found.keys() | expected.keys():
            if found.get(key) != expected.get(key):
                self._journal.add("wrong on shelf", key)
        self._journal.add("shelf read", self._prefix)
