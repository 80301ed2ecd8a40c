"""Repeats a call in a thread of the test, while a block runs."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def repeating(call: Callable[[], object], pause_s: float) -> Iterator[None]:
    """The end of the block waits for the last call. An error ends the repetition, and is raised there."""
    stopping = threading.Event()

    def repeat() -> None:
        while not stopping.wait(pause_s):
            call()

    with ThreadPoolExecutor(1) as pool:
        calling = pool.submit(repeat)
        try:
            yield
        finally:
            stopping.set()
        calling.result()
