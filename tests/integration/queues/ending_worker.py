"""A worker that ends without closing its client: a process of its own.

    python -m tests.integration.queues.ending_worker SEEDS QUEUE waits|holds exit|raise|_exit|sleep

It prints "ready" when it waits for a message or holds one, and ends when its input does.
"""

import os
import sys
import threading
import time

import gimmal


def main() -> None:
    """Wait for a message or take one, and end."""
    seeds, name, state, end = sys.argv[1:]
    db = gimmal.connect(seeds, timeout=30.0)
    queue = db.queue(name)
    if state == "holds":
        assert queue.consume(timeout=30.0) is not None
    else:
        threading.Thread(target=queue.consume, kwargs={"timeout": 60.0}, daemon=True).start()
        while not db._network_client.deliveries.partitions():
            time.sleep(0.01)
        queue.stats()  # sent after the consume, over the same connection
    print("ready", flush=True)
    sys.stdin.read()
    if end == "raise":
        raise ValueError("the worker failed")
    if end == "_exit":
        os._exit(0)
    if end == "sleep":
        time.sleep(60.0)
    sys.exit()


if __name__ == "__main__":
    main()
