"""Workers of Celery, RQ and dramatiq with default settings, each in a process of its own. A job appends to a file."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

_TASKS = """
import celery, dramatiq, redis, rq, sys
from dramatiq.brokers.redis import RedisBroker

def job(kind, number):
    with open(kind, "a") as file:
        print(number, file=file)

app = celery.Celery(broker="{url}/1", backend="{url}/1")
task = app.task(job)
dramatiq.set_broker(RedisBroker(url="{url}/2"))
actor = dramatiq.actor(job)

def send(start, stop):
    queue = rq.Queue(connection=redis.Redis.from_url("{url}/3"))
    for number in range(start, stop):
        task.delay("celery", number), actor.send("dramatiq", number), queue.enqueue(job, "rq", number)
"""


def _environment(folder):
    """With the compiled wheel, Python does not import from the current directory."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(folder)]))}


class Workers:
    def __init__(self, stack: ExitStack, port: int, folder: Path):
        self._stack, self._url, self._folder, self.processes = stack, f"redis://127.0.0.1:{port}", folder, {}
        (folder / "tasks.py").write_text(_TASKS.format(url=self._url))

    def start(self):
        commands = {
            "celery": "celery -A tasks worker --pool=solo --without-mingle",
            "dramatiq": "dramatiq tasks --processes=1 --threads=2",
            "rq": f"rq.cli worker --url={self._url}/3 --worker-class=rq.SimpleWorker",
        }
        for kind, command in commands.items():
            (self._folder / kind).touch()
            with (self._folder / f"{kind}.log").open("w") as log:
                self.processes[kind] = subprocess.Popen(
                    [sys.executable, "-m", *command.split()],
                    cwd=self._folder,
                    env=_environment(self._folder),
                    stdout=log,
                    stderr=log,
                    process_group=0,
                )
            self._stack.callback(_kill, self.processes[kind])

    def send(self, start, stop):
        command = [sys.executable, "-c", f"import tasks; tasks.send({start}, {stop})"]
        subprocess.run(command, cwd=self._folder, env=_environment(self._folder), check=True, timeout=120)

    def done(self):
        """Return the numbers of the jobs that have run, by kind."""
        return {kind: list(map(int, (self._folder / kind).read_text().split())) for kind in self.processes}

    def exited(self):
        """Return the log of each worker that has exited."""
        kinds = [kind for kind, process in self.processes.items() if process.poll() is not None]
        return {kind: (self._folder / f"{kind}.log").read_text()[-2_000:] for kind in kinds}


def _kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
