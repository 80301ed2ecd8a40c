"""Workers of Celery, RQ and dramatiq with default settings, which let an outage begin at a chosen request.

Each is a process with a database and a folder of its own. After its first job it stops before that request, until the
test lets it go on. They talk through empty files. The job "last" never ends, so nothing changes while a test counts.
"""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import celery
import dramatiq
import redis
import rq
from dramatiq.brokers.redis import RedisBroker

STEPS = {
    "celery waits": "BRPOP",
    "celery pops": "BRPOP",
    "celery records": "ZADD.*HSET",
    "celery reads": r"\bGET\b",
    "celery stores": "SETEX.*PUBLISH",
    "celery acknowledges": "ZREM.*HDEL",
    "dramatiq waits": r"EVALSHA.*\bfetch\b",
    "dramatiq fetches": r"EVALSHA.*\bfetch\b.*\ndefault\r",  # not from the queue of delayed messages
    "dramatiq acknowledges": r"EVALSHA.*\back\b",
    "rq waits": "BLMOVE",
    "rq pops": "BLMOVE",
    "rq reads": "HGETALL",
    "rq registers": "MULTI.*ZADD.*SADD",
    "rq starts": "MULTI.*LREM",
    "rq finishes": "MULTI.*XADD",
}
"""A pattern for each request in the life of a job, apart from heartbeats. One that waits has an empty queue."""

_NAMES = "first", "second", "third", "fourth"  # more than dramatiq prefetches
_JOBS = """
import os, re, time
from redis.connection import AbstractConnection

def job(name):
    with open("runs", "a") as file:
        print(name, file=file)
    while name == "last":
        time.sleep(1)

def send(connection, request, *arguments, really_send=AbstractConnection.send_packed_command, **options):
    data = request if isinstance(request, bytes) else b"".join(request)
    if not os.path.getsize("runs") or os.path.exists("stopped") or not re.search({pattern!r}, data, re.DOTALL):
        return really_send(connection, request, *arguments, **options)
    open("stopped", "w").close()
    while not os.path.exists("may go on"):
        time.sleep(0.02)
    try:
        really_send(connection, request, *arguments, **options)
    finally:
        open("sent", "w").close()

AbstractConnection.send_packed_command = send
"""
_SETUPS = {
    "celery": """
import celery
app = celery.Celery(broker="{url}", backend="{url}")
app.task(job)
""",
    "dramatiq": """
import dramatiq.brokers.redis
dramatiq.set_broker(dramatiq.brokers.redis.RedisBroker(url="{url}"))
dramatiq.actor(job)
""",
    "rq": "",
}
_COMMANDS = {
    "celery": "celery -A jobs worker --pool=solo --without-mingle",
    "dramatiq": "dramatiq jobs --processes=1 --threads=1",
    "rq": "rq.cli worker --url={url} --worker-class=rq.SimpleWorker",
}


class Fate(NamedTuple):
    """What became of a worker, and of each of its jobs.

    A job is kept if the server still has it as unfinished. Celery runs it after its visibility timeout, and dramatiq
    after the end of the worker. RQ leaves it to the next worker, or lists it as failed.
    """

    has_exited: bool
    runs: tuple[int, ...]
    kept: tuple[int, ...]

    @property
    def deliveries(self):
        """For each job, 0 if it is lost, and more than 1 if it is or will be repeated."""
        return tuple(runs + kept for runs, kept in zip(self.runs, self.kept, strict=True))


class Worker:
    def __init__(self, stack: ExitStack, step: str, url: str, folder: Path):
        self._kind, self._url, self._folder, self._unsent = step.split(maxsplit=1)[0], url, folder, [*_NAMES, "last"]
        folder.mkdir(parents=True)
        (folder / "runs").touch()
        (folder / "jobs.py").write_text((_JOBS + _SETUPS[self._kind]).format(url=url, pattern=STEPS[step].encode()))
        if is_idle := step.endswith("waits"):
            self.go_on()
        for _ in range(1 if is_idle else len(_NAMES)):
            self._send(self._unsent.pop(0))
        # With the compiled wheel, Python does not import from the current directory.
        path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(folder)]))
        with (folder / "log").open("w") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", *_COMMANDS[self._kind].format(url=url).split()],
                cwd=folder,
                env=os.environ | {"PYTHONPATH": path},
                stdout=log,
                stderr=log,
                process_group=0,
            )
        stack.callback(self._kill)

    def has_stopped(self):
        return (self._folder / "stopped").exists()

    def go_on(self):
        (self._folder / "may go on").touch()

    def has_sent(self):
        return (self._folder / "sent").exists()

    def send_the_rest(self):
        while self._unsent:
            self._send(self._unsent.pop(0))

    def has_ended(self):
        return "last" in self._runs() or self._process.poll() is not None

    def fate(self):
        kept = self._kept()
        return Fate(
            self._process.poll() is not None,
            tuple(map(self._runs().count, _NAMES)),
            tuple(sum(f'"{name}"' in message for message in kept) for name in _NAMES),
        )

    def _send(self, name):
        if self._kind == "celery":
            with celery.Celery(broker=self._url, set_as_current=False) as app:
                app.send_task("jobs.job", [name], task_id=name)
            return
        with redis.Redis.from_url(self._url, socket_timeout=60) as client:
            if self._kind == "rq":
                rq.Queue(connection=client).enqueue("jobs.job", name, job_id=name)
            else:
                RedisBroker(client=client, middleware=[]).enqueue(dramatiq.Message("default", "job", (name,), {}, {}))

    def _runs(self):
        return (self._folder / "runs").read_text().split()

    def _kept(self):
        """Return a text for each copy of a job, with its name in quotes."""
        with redis.Redis.from_url(self._url, socket_timeout=60, decode_responses=True) as client:
            if self._kind == "celery":
                return client.hvals("unacked") + client.lrange("celery", 0, -1)
            if self._kind == "dramatiq":
                return client.hvals("dramatiq:default.msgs")
            return [f'"{name}"' for name in _NAMES if client.hget(f"rq:job:{name}", "status") not in (None, "finished")]

    def _kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
