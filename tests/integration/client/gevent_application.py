"""An application that checks the client under gevent: `python -m gevent.monkey gevent_application.py SEEDS`."""

import asyncio
import logging
import os
import signal
import sys
import time
from contextlib import suppress
from queue import SimpleQueue
from unittest.mock import patch

import gevent

import gimmal

_PATIENCE_S = 30.0


def check_no_loop_runs() -> None:
    """Django refuses SQL queries while one does."""
    assert not asyncio._get_running_loop()


def use_channels(seeds: str) -> None:
    with gimmal.connect(seeds, timeout=_PATIENCE_S) as db:
        channel, heard = os.urandom(8).hex(), SimpleQueue[int]()
        with db.subscribe(channel) as subscription, db.subscribe(channel, heard.put):
            check_no_loop_runs()
            db.publish(channel, 1)
            assert (subscription.get(_PATIENCE_S), heard.get(timeout=_PATIENCE_S)) == ((channel, 1), 1)


def use_a_queue(db: gimmal.Client) -> None:
    queue, handled = db.queue("gevent"), SimpleQueue[gimmal.Message]()
    consumer = queue.start_consumer(handled.put)
    queue.produce("job")
    handled.get(timeout=_PATIENCE_S)
    check_no_loop_runs()
    consumer.stop()


def use_keys(db: gimmal.Client) -> None:
    watcher = gevent.spawn(next, db.watch("gevent", after=0))
    with db.lock("gevent lock"):
        db.transact(lambda tx: tx.incr("gevent"))
        check_no_loop_runs()
    assert watcher.get().value == 1


def poll_a_key(db: gimmal.Client) -> None:
    """The other greenlets must run meanwhile, so the client must not wait with its lock held."""
    with patch("gimmal.client.sync.network.NetworkClient._wait_briefly", side_effect=AssertionError):
        gevent.spawn_later(0.05, db.set, "polled", 1)
        while not db.get("polled"):
            pass


def fork_with_a_subscription(db: gimmal.Client) -> None:
    """The child inherits the greenlet of the subscriptions, which must leave the sockets to the parent."""
    with db.subscribe("forked") as subscription:
        if not (child := os.fork()):
            logging.getLogger("gimmal.client").addFilter(lambda record: os._exit(1))
            db.publish("forked", 1)
            time.sleep(0.6)
            os._exit(0)
        assert subscription.get(_PATIENCE_S) == ("forked", 1)
        assert os.waitpid(child, 0) == (child, 0)


def interrupt_a_delivery(db: gimmal.Client) -> None:
    subscription = db.subscribe("interrupted")
    subscription._receiver._loop.call_soon_threadsafe(lambda: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        time.sleep(_PATIENCE_S)
        sys.exit("Ctrl-C was lost")
    assert subscription.get() is None


def main(seeds: str) -> None:
    with gimmal.connect(seeds, timeout=_PATIENCE_S) as db:
        poll_a_key(db)
        fork_with_a_subscription(db)
        uses = (use_channels, seeds), (use_channels, seeds), (use_a_queue, db), (use_keys, db)
        gevent.joinall([gevent.spawn(*use) for use in uses], raise_error=True)
        interrupt_a_delivery(db)


if __name__ == "__main__":
    main(sys.argv[1])
