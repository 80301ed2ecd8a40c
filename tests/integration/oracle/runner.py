"""Executes the steps of generated programs with the release that is on its path, and describes their outcomes as text.

It uses only public names, so that it runs with each release. As a process, it reads one request from each line of its
input, and writes one reply. A description has exact types and the order of dicts, and nothing that depends on time.
"""

import dataclasses
import inspect
import json
import logging
import re
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta  # noqa: F401 - programs use the names of this module
from decimal import Decimal  # noqa: F401
from enum import Enum
from typing import Any
from uuid import UUID  # noqa: F401

from pydantic import BaseModel, ConfigDict

import gimmal
from gimmal.testing import LocalCluster

# No lease ends during a program. A pause before a retry would have a random length.
_SETTINGS: dict[str, Any] = {"lease": 10_000, "backoff": 0, "max_attempts": 2}
_MESSAGE_ID = re.compile(r"\b\d+-\d+-[0-9a-f]{8}\b")
_CHANCE = {"created_at", "due_at", "first_failure", "last_failure", "oldest_age", "paused_until"}
_CHANCE |= {"history", "consumer", "consumers", "traceback", "gimmal-unique"}
"""Fields of results that differ from run to run. Only whether they have a value is compared."""


class Item(BaseModel):
    name: str
    count: int = 1
    note: str | None = None


class Order(BaseModel):
    model_config = ConfigDict(extra="allow")

    items: list[Item] = []
    days: int | None = 30


@dataclasses.dataclass
class Point:
    x: float
    y: float = 0.0
    label: str | None = None


@dataclasses.dataclass
class Run:
    queue: str
    value: object
    tenant: object
    headers: dict[str, str]


def names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def one(result: Any) -> Any:
    """Return the first element of a list of results, or else the result itself."""
    return result[0] if type(result) is list and result else result


def value_of(result: Any) -> Any:
    return getattr(one(result), "payload", one(result))


class Session:
    """What the steps of one client can use. `kind` is the annotation of the jobs and the cached functions."""

    def __init__(self, url: str, kind: Any) -> None:
        self.app = app = gimmal.App("app", url)
        self.db = app.db
        self.ran: list[object] = []  # the jobs and cached functions that have run during a step
        self._numbers: dict[str, int] = {}
        self.names = globals() | {name: getattr(self, name) for name in dir(self) if not name.startswith("_")}

        def work(value: kind = None) -> kind:
            message = app.message
            self.ran.append(Run(message.queue, value, getattr(message, "tenant", None), message.headers))
            return value

        def fail(value: kind = None) -> None:
            raise ArithmeticError(work(value) is None)

        def store(tx: gimmal.Transaction, value: kind = None) -> None:
            tx.rpush("list", work(value))

        def compute(value: kind = None) -> kind:
            self.ran.append(value)
            return value

        def load(key: str) -> Any:
            self.ran.append(key)
            return self.db.lrange(key, 0, -1) if self.db.type(key) == "list" else self.db.get(key)

        mourn = app.job(work, name="mourn", **_SETTINGS)
        self.names |= {
            "plain_job": app.job(work, name="plain_job", result_ttl=100_000, **_SETTINGS),
            "unique_job": app.job(work, name="unique_job", result_ttl=100_000, unique=True, **_SETTINGS),
            "failing_job": app.job(fail, name="failing_job", result_ttl=100_000, on_dead=mourn, **_SETTINGS),
            "atomic_job": app.job(name="atomic_job", transaction=True, **_SETTINGS)(store),
            "cached": self.db.cached(name="cached", ttl=100_000)(compute),
            "cached_by_key": self.db.cached(name="by_key", key=lambda value=None: str(value))(compute),
            "cached_by_app": app.cached(name="by_app", version=2)(compute),
            "cached_read": self.db.cached(name="read")(load),
        }

    def queue(self, name: str, **options: Any) -> gimmal.Queue:
        return self.db.queue(name, **_SETTINGS, **options)

    def commit(self, steps: Callable[[gimmal.Transaction], object]) -> object:
        with self.db.transaction() as tx:
            return steps(tx)

    def version(self, key: str) -> int:
        return (self.db.get_versioned(key) or (None, 0))[1]

    def lapse(self, key: str) -> None:
        """Let a key expire."""
        self.db.expire(key, 0.001)
        while self.db.exists(key):
            time.sleep(0.001)

    def key_state(self, key: str) -> str:
        kind = self.db.type(key)
        size = {"hash": self.db.hlen, "set": self.db.scard, "zset": self.db.zcard, "list": self.db.llen}.get(kind)
        return kind if kind == "none" else f"{kind} of {size(key) if size else 1}, ttl {_rounded(self.db.ttl(key))}"

    def queue_state(self, name: str) -> str:
        queue, counted = self.db.queue(name), ("pending", "delayed", "in_progress", "completed", "dead_letter")
        try:
            stats = {group: queue.stats(group) for group in queue.groups()}
        except gimmal.QueueNotFound:
            return "none"
        return "; ".join(f"{group}: {', '.join(f'{stats[group][one]} {one}' for one in counted)}" for group in stats)

    def _step(self, name: str, call: str, probes: list[str]) -> str:
        """Make a call, and return its outcome: the result or error, what has run, and the state that it leaves."""
        self.ran.clear()
        self.names[name], result = self._evaluate(call)
        ran = [f"ran {_describe(self.ran)}"] if self.ran else []
        outcome = " | ".join([result, *ran, *(str(eval(probe, self.names)) for probe in probes)])
        return _MESSAGE_ID.sub(lambda id_: f"id{self._numbers.setdefault(id_[0], len(self._numbers))}", outcome)

    def _evaluate(self, expression: str) -> tuple[object, str]:
        code = compile(expression, "<step>", "eval")  # a syntax error is no outcome
        try:
            result = eval(code, self.names)
            result = result.result() if isinstance(result, Future) else result
            result = list(result) if isinstance(result, Iterator) else result
        except NameError:
            raise
        except Exception as error:  # noqa: BLE001 - each error is an outcome
            public = (kind for kind in type(error).__mro__ if not _is_gimmals(kind) or hasattr(gimmal, kind.__name__))
            return None, f"raises {next(public).__name__}"
        return result, _describe(result)


def _is_gimmals(kind: type) -> bool:
    return kind.__module__.partition(".")[0] == "gimmal"


def _rounded(number: float) -> str:
    """Return a number without the digits that the duration of a program can change in a time to live."""
    return f"{number:.0e}" if number > 50_000 else repr(number)


def _describe(value: Any) -> str:
    kind = type(value)
    if kind is float:
        return _rounded(value)
    if isinstance(value, str | bytes) and len(value) > 200:
        return f"<{kind.__name__} of {len(value)}, crc {zlib.crc32(value.encode() if kind is str else value)}>"
    if isinstance(value, BaseModel):
        return f"{kind.__name__}({_fields(dict(value))}; set: {' '.join(sorted(value.model_fields_set))})"
    if dataclasses.is_dataclass(value):
        public = [field.name for field in dataclasses.fields(value) if not field.name.startswith("_")]
        return f"{kind.__name__}({_fields({name: getattr(value, name) for name in public})})"
    if isinstance(value, dict):
        items = (f"{_describe(key)}: {_describe(_certain(key, item))}" for key, item in value.items())
        return f"{'' if kind is dict else kind.__name__}{{{', '.join(items)}}}"
    if isinstance(value, list | tuple | set | frozenset):
        parts = map(_describe, value) if isinstance(value, list | tuple) else sorted(map(_describe, value))
        return f"{'' if kind is list else kind.__name__}[{', '.join(parts)}]"
    if isinstance(value, Enum):
        return f"{kind.__name__}.{value.name}"
    if kind in (str, bytes, int, bool, type(None)):
        return repr(value)
    return f"<{kind.__name__}>" if _is_gimmals(kind) else f"<{kind.__name__} {value!r}>"


def _fields(fields: dict[str, object]) -> str:
    return ", ".join(f"{name}={_describe(_certain(name, value))}" for name, value in fields.items())


def _certain(name: object, value: object) -> object:
    return value is not None if name in _CHANCE else value


class Requests:
    """What the test can ask of this process."""

    def __init__(self) -> None:
        self._clusters: dict[str, LocalCluster] = {}
        self._session: Any = None

    def package(self) -> str:
        return gimmal.__file__

    def signatures(self) -> dict[str, list[tuple[str, str, bool]]]:
        """Return the parameters of each public method: name, kind, and whether it has a default."""
        return {
            f"{owner}.{name}": [
                (one.name, one.kind.name, one.default is not one.empty)
                for one in list(inspect.signature(method).parameters.values())[1:]
            ]
            for owner, kind in (("db", gimmal.Client), ("tx", gimmal.Transaction), ("queue", gimmal.Queue))
            for name, method in inspect.getmembers(kind, inspect.isfunction)
            if not name.startswith("_")
        }

    def start_node(self, directory: str | None) -> tuple[str, int]:
        """Return the address and the feature level of a new node."""
        storage: dict[str, Any] = {"data_dir": directory, "fsync": "interval"} if directory else {}
        cluster = LocalCluster(1, partitions=8, network_faults=False, **storage)
        self._clusters[cluster.seeds] = cluster
        with cluster.connect(timeout=60) as db:
            return cluster.seeds, db.cluster().feature_level

    def stop_node(self, address: str) -> None:
        with self._clusters.pop(address) as cluster:
            cluster.stop("n1")

    def begin(self, address: str, kind: str) -> None:
        self._session = Session(f"gimmal://{address}?timeout=60", eval(kind))

    def step(self, name: str, call: str, probes: list[str]) -> str:
        return str(self._session._step(name, call, probes))

    def end(self) -> None:
        """Empty the store for the next program."""
        with self._session.db as db:
            for summary in db.queues():
                with suppress(gimmal.QueueNotFound):  # it has gone with another one
                    db.queue(summary.name).delete()
            keys = list(db.scan())
            for start in range(0, len(keys), 1_000):  # one call may not take all keys with a hash tag
                db.delete_many(keys[start : start + 1_000])


if __name__ == "__main__":
    logging.disable()
    requests = Requests()
    for line in sys.stdin:
        request, *arguments = json.loads(line)
        print(json.dumps(getattr(requests, request)(*arguments)), flush=True)
