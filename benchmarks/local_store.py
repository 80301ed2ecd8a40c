"""`python -m benchmarks.local_store`: the time of `gimmal.open` with its first write, and of the last `close`."""

import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

import gimmal

ROUNDS = 5


def main() -> None:
    """Print the median of each step."""
    times_s = defaultdict[str, list[float]](list)

    @contextmanager
    def timed(step: str) -> Iterator[None]:
        began_at = time.perf_counter()
        yield
        times_s[step].append(time.perf_counter() - began_at)

    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as directory:
            for step in ("open a new store", "open a closed store"):
                with timed(step):
                    first = gimmal.open(directory)
                    first.incr("visits")
                with timed("open while the node runs"):
                    second = gimmal.open(directory)
                    second.incr("visits")
                second.close()
                with timed("last close"):
                    first.close()
    for step, times in times_s.items():
        print(f"{step:26}{1000 * median(times):7.0f} ms")


if __name__ == "__main__":
    main()
