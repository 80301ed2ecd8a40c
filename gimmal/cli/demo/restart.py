"""The durability chapter of `gimmal demo`: all nodes fail at once, and reload their keys and queues from disk."""

import time
from typing import Final

from gimmal.cli.demo.keys import Increments
from gimmal.cli.demo.report import Report
from gimmal.client.sync.queue import Queue
from gimmal.testing import LocalCluster

_TIMEOUT_S: Final = 60.0
_CONSUME_TIMEOUT_S: Final = 10.0
_INCREMENTS: Final = 100
_KEYS: Final = 1_000
_JOBS: Final = 100
_HANDLED_MAX: Final = 30
_ERROR: Final = "disk quota exceeded"


def failure_of_all_nodes(report: Report, cluster: LocalCluster) -> None:
    """Kill all nodes during increments, start them again, and check every confirmed operation."""
    with cluster.connect(timeout=_TIMEOUT_S) as client:
        items = {f"item:{number}": f"value {number}" for number in range(_KEYS)}
        client.set_many(items)
        queue = client.queue("jobs")
        queue.produce_many(range(_JOBS))
        failed, *completed = queue.consume_many(_HANDLED_MAX, timeout=_CONSUME_TIMEOUT_S)
        queue.ack_many(completed)
        queue.nack(failed, requeue=False, reason=_ERROR)
        left = set(range(_JOBS)) - {message.payload for message in (failed, *completed)}
        report.say(f"set {_KEYS:,} keys; produced {_JOBS} jobs: {len(completed)} are completed, 1 is a dead letter")
        report.say(f"kill -9 {', '.join(cluster.names)}, all at once, while clients increment 'visits'")
        with Increments(cluster) as increments:
            increments.wait_for(_INCREMENTS)
            cluster.kill(*cluster.names)
            started_at_s = time.monotonic()
            for name in cluster.names:
                cluster.start(name)
            cluster.wait_healthy()
            report.say(f"started all nodes again; they serve after {time.monotonic() - started_at_s:.1f} s")
            increments.wait_for(_INCREMENTS)
        report.check("no increment failed", [], increments.errors)
        report.check(
            f"the counter is {increments.count:,}, the number of confirmed increments",
            increments.count,
            client.get("visits"),
        )
        report.check(f"all {_KEYS:,} keys have their values", True, client.get_many(items) == items)
        report.check("the dead letter has its error", [_ERROR], [letter.error for letter in queue.dead_letters()])
        report.check(f"the queue delivers the {len(left)} other jobs, each once", sorted(left), sorted(_drain(queue)))


def _drain(queue: Queue) -> list[int]:
    """Consume and acknowledge all messages of a queue, and return their payloads."""
    payloads: list[int] = []
    while queue.stats(timeout=_TIMEOUT_S)["pending"]:
        messages = queue.consume_many(_JOBS, timeout=_CONSUME_TIMEOUT_S)
        queue.ack_many(messages)
        payloads += [message.payload for message in messages]
    return payloads
