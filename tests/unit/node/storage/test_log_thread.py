"""The thread of a node's log makes calls in order, and reports them to the event loop."""

import asyncio
import threading

from gimmal.node.storage.log_thread import LogThread


def test_results_and_errors_reach_the_event_loop_in_order() -> None:
    async def run() -> list[object]:
        reports = asyncio.Queue[object]()
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.put_nowait(context["exception"]))
        thread = LogThread()
        thread.submit(threading.current_thread, lambda caller: reports.put_nowait(caller.name))
        thread.submit(lambda: 1 / 0, reports.put_nowait)
        thread.submit(lambda: None, lambda _: reports.put_nowait(threading.current_thread()))
        found = [await asyncio.wait_for(reports.get(), 60) for _ in range(3)]
        thread.close()
        return found

    caller, error, receiver = asyncio.run(run())
    assert (caller, type(error), receiver) == ("log", ZeroDivisionError, threading.current_thread())


def test_closing_waits_for_the_calls_and_drops_their_results() -> None:
    made, reported = list[threading.Thread](), list[None]()

    async def run() -> None:
        thread = LogThread()
        thread.submit(lambda: made.append(threading.current_thread()), reported.append)
        thread.close()

    asyncio.run(run())
    assert ([thread.is_alive() for thread in made], reported) == ([False], [])
