"""An application in the network of the compose file: an idle client, a busy one, a consumer and a subscriber.

For each line of its input, it checks that all four work, and prints the line. It exits if one of them does not.
"""

import contextlib
import sys
import threading
import time
from queue import SimpleQueue

import gimmal

SEEDS = "node1,node2,node3"
PATIENCE_S = 30.0
JOB_S = 7.0
"""Long enough for a leader that gets no keepalives to deliver the job again."""
NAMES = [f"name{number}" for number in range(30)]
QUEUES = NAMES[:9]


def keep_writing(db: gimmal.Client, has_written_all: threading.Event) -> None:
    while True:
        with contextlib.suppress(gimmal.Unavailable, gimmal.OperationTimeout):
            db.set_many(dict.fromkeys(NAMES, "busy"))
            has_written_all.set()
        time.sleep(0.05)


def main() -> None:
    idle, busy, consumer, subscriber = (gimmal.connect(SEEDS) for _ in range(4))
    has_written_all = threading.Event()
    threading.Thread(target=keep_writing, args=(busy, has_written_all), daemon=True).start()
    started: list[str] = []
    finished: SimpleQueue[str] = SimpleQueue()

    def handle(job: str) -> None:
        started.append(job)
        time.sleep(JOB_S)
        finished.put(job)

    for name in QUEUES:
        consumer.queue(name).start_consumer(handle)
    subscription = subscriber.subscribe("name*", pattern=True)
    for line in sys.stdin:
        for name in NAMES:
            idle.set(name, line)
        has_written_all.clear()
        assert has_written_all.wait(PATIENCE_S), "the busy client writes"
        for name in QUEUES:
            idle.queue(name).produce(line)
        assert [finished.get(timeout=PATIENCE_S) for _ in QUEUES] == [line] * len(QUEUES)
        for name in NAMES:
            idle.publish(name, line + name)
        received: list[str] = []
        while (event := subscription.get(PATIENCE_S if len(received) < len(NAMES) else 1.0)) is not None:
            if not isinstance(event, gimmal.Gap):
                received.append(event.payload)
        assert sorted(received) == sorted(line + name for name in NAMES), received
        assert started.count(line) == len(QUEUES), "no job is delivered again"
        print(line, end="", flush=True)


if __name__ == "__main__":
    main()
