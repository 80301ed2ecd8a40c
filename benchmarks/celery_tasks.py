"""Celery's throughput with gimmal and with Redis as broker and result backend: `python -m benchmarks.celery_tasks`.

gimmal has three nodes and three replicas. Redis is one server without replicas or persistence. Each has one worker
with two processes. A round lasts from the first send to the last result; the systems take turns for 20 s.
"""

import gc
import os
import shutil
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import celery

import gimmal.contrib.celery  # noqa: F401
from benchmarks.processes import cpu_seconds, redis_server, start_child, stop_children
from gimmal.testing import LocalCluster

TASKS_PER_ROUND = 200
DURATION_S = 20.0
TIMEOUT_S = 30.0


class Round(NamedTuple):
    """The result of one round."""

    tasks_per_s: float
    server_cpu_per_task_ms: float


def echo(number: int) -> int:
    return number


def make_app(url: str) -> Any:
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    app.task(echo, name="echo", shared=False)
    return app


def run_round(app: Any, server_pids: Sequence[int], count: int) -> Round:
    started_at, cpu_before_s = time.monotonic(), cpu_seconds(server_pids)
    results = [app.tasks["echo"].delay(number) for number in range(count)]
    assert [result.get(TIMEOUT_S) for result in results] == list(range(count))
    return Round(count / (time.monotonic() - started_at), (cpu_seconds(server_pids) - cpu_before_s) * 1000 / count)


def measure() -> dict[str, list[Round]]:
    with ExitStack() as stack:
        redis_url, redis_pid = stack.enter_context(redis_server())
        cluster = stack.enter_context(LocalCluster(nodes=3, partitions=16))
        urls = {"gimmal": f"gimmal://{cluster.seeds}", "Redis": redis_url}
        pids = {"gimmal": list(cluster.pids.values()), "Redis": [redis_pid]}
        program = "import sys; from benchmarks.celery_tasks import work; work(sys.argv[1])"
        stack.callback(stop_children, [start_child([sys.executable, "-c", program, url]) for url in urls.values()])
        apps = {name: stack.enter_context(make_app(url)) for name, url in urls.items()}
        stack.callback(gc.collect)  # the results of Redis unsubscribe when they are collected, and need their server
        for name, app in apps.items():
            run_round(app, pids[name], 50)  # waits for the worker, and warms up
        rounds: dict[str, list[Round]] = {name: [] for name in apps}
        end_at = time.monotonic() + DURATION_S
        while time.monotonic() < end_at:
            for name, app in apps.items():
                rounds[name].append(run_round(app, pids[name], TASKS_PER_ROUND))
        return rounds


def work(url: str) -> None:
    make_app(url).worker_main(["worker", "--concurrency=2", "--loglevel=ERROR", "--without-mingle", "--without-gossip"])


def main() -> None:
    if shutil.which("redis-server") is None:
        sys.exit("cannot run the benchmark: redis-server is not installed")
    for name, rounds in measure().items():
        rates, costs = zip(*rounds, strict=True)
        print(
            f"{name:7}{statistics.median(rates):5.0f} tasks/s ({min(rates):.0f} to {max(rates):.0f} in {len(rates)} "
            f"rounds), {statistics.median(costs):.2f} ms of server CPU per task"
        )
    print(f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
