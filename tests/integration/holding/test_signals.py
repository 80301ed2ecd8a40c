"""A signal that arrives during a handler of an event loop reaches the application, and fails no message."""

import asyncio
import signal
import sys
import threading
from functools import partial

import pytest
import zmq

from tests.harness.counts import Counts, counts
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.slow


def _exit(status, number, frame):
    signal.signal(number, signal.SIG_IGN)
    sys.exit(status)


def _exit_without_arguments(number, frame):
    del number, frame
    sys.exit()


def _wait_in_compiled_code():
    """pyzmq is built with Cython, which adds frames of its own to a traceback."""
    timer = threading.Timer(0.05, signal.pthread_kill, (threading.get_ident(), signal.SIGINT))
    with zmq.Context() as context, context.socket(zmq.PULL) as silent:
        timer.start()
        silent.poll(5_000)


PLACES = {"in Python": partial(signal.raise_signal, signal.SIGINT), "in compiled code": _wait_in_compiled_code}
SIGNAL_HANDLERS = {
    "Ctrl-C": (signal.default_int_handler, KeyboardInterrupt),
    "a lambda": (lambda *_: sys.exit(), SystemExit),
    "one that replaces itself": (partial(_exit, 3), SystemExit),
    "one that deletes its arguments": (_exit_without_arguments, SystemExit),
}


@pytest.fixture
def loop():
    before, loop = signal.getsignal(signal.SIGINT), asyncio.new_event_loop()
    yield loop
    signal.signal(signal.SIGINT, before)
    loop.run_until_complete(asyncio.sleep(0.05))  # the tasks of the closed client end
    loop.close()


@pytest.mark.parametrize("kind", ["consumer", "subscription"])
@pytest.mark.parametrize(("on_signal", "error"), SIGNAL_HANDLERS.values(), ids=SIGNAL_HANDLERS)
@pytest.mark.parametrize("interrupt", PLACES.values(), ids=PLACES)
def test_a_signal_during_a_handler_ends_the_event_loop(gimmal_cluster, key, loop, kind, on_signal, error, *, interrupt):
    seen, has_last = [], asyncio.Event()

    async def handle(payload):
        seen.append(payload)
        if len(seen) == 1:
            interrupt()
        if payload == "last":
            has_last.set()

    async def begin():
        db = await gimmal_cluster.connect_async(timeout=60)
        if kind == "consumer":
            await db.queue(key, max_attempts=1).start_consumer(handle)
        else:
            await db.subscribe(key, callback=handle)
        return db

    db = loop.run_until_complete(begin())
    with gimmal_cluster.connect(timeout=60) as other:
        send = other.queue(key).produce if kind == "consumer" else partial(other.publish, key)
        try:
            signal.signal(signal.SIGINT, on_signal)
            send("first")
            send("last")
            waiting = loop.create_task(asyncio.wait_for(has_last.wait(), 60))
            with pytest.raises(error):
                loop.run_until_complete(waiting)
            loop.run_until_complete(waiting)  # an application may go on, and gets the error only once
            if kind == "consumer":
                queue = other.queue(key)
                is_done = partial(wait_until, lambda: counts(queue) == Counts(completed=2), "no attempt has failed")
                loop.run_until_complete(asyncio.to_thread(is_done))
        finally:
            loop.run_until_complete(db.close())
