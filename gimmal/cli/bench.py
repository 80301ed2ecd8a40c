"""The command `gimmal bench`: its options, signals and exit status. `gimmal.bench` does the work."""

import math
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Annotated, Final, Literal

import typer

from gimmal.cli.app import (
    DEFAULT_SEEDS,
    DONE,
    FAILED,
    Json,
    Seeds,
    Timeout,
    app,
    on_os_error,
    print_error,
    print_json,
    print_problem,
    print_text,
)
from gimmal.cli.keys import TIMEOUT_S
from gimmal.errors import ConfigError, GimmalError, InvalidArgument
from gimmal.system.signals import stop_signals

UNCHECKED: Final = 3
"""Other commands exit with 1 after an error. Here that would claim a violation."""
_SAME_SIGNAL_S: Final = 0.5  # `timeout` and shells send one to the process, and another to its group


@app.command()
def bench(
    context: typer.Context,
    workload: Annotated[Literal["keys", "queue", "pubsub"], typer.Argument(metavar="[keys|queue|pubsub]")] = "keys",
    *,
    duration: Annotated[int, typer.Option(min=0, metavar="SECONDS", help="How long to run; 0 is until Ctrl-C.")] = 20,
    concurrency: Annotated[
        int, typer.Option("--concurrency", "-c", metavar="NUMBER", help="Calls at a time, in all processes together.")
    ] = 64,
    processes: Annotated[int, typer.Option(min=1, metavar="NUMBER", help="Processes that make the calls.")] = 1,
    size: Annotated[
        int | None,
        typer.Option(metavar="BYTES", help="Size of a value. By default, keys are counters and messages have 100."),
    ] = None,
    reads: Annotated[
        float | None, typer.Option(metavar="SHARE", help="For keys: the share of reads, 0 to 1. The default is 0.5.")
    ] = None,
    rate: Annotated[
        float | None, typer.Option(metavar="NUMBER", help="Calls per second. By default, as many as possible.")
    ] = None,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Put load on a cluster, and check that it loses nothing.

    Prints the rate and the latencies of each second, so that you can add, kill and drain nodes beside it. Uses only
    names that begin with `gimmal-bench:`, and removes its data at the end, also after Ctrl-C. Exits with status 1 if
    the data does not match what the cluster has confirmed, and with 3 if it could not be checked.
    """
    from gimmal.bench.plan import Plan  # noqa: PLC0415 - see gimmal.cli
    from gimmal.bench.report import JsonReport, TextReport, about_leftovers  # noqa: PLC0415
    from gimmal.bench.run import run  # noqa: PLC0415

    url = context.meta.get("store_url", seeds)
    plan = Plan(url, workload, processes, concurrency, size=size, reads=reads, rate=rate, timeout_s=timeout)
    report = JsonReport(plan, print_json) if as_json else TextReport(plan, print_text)
    try:
        with _catching_one_signal() as is_interrupted:
            verdict = run(plan, duration or math.inf, report, is_interrupted)
    except (ConfigError, InvalidArgument):
        raise
    except GimmalError as error:
        print_error(type(error).__name__, str(error), as_json=as_json)
        return UNCHECKED
    except OSError as error:
        on_os_error(error)
        return UNCHECKED
    except Exception:  # noqa: BLE001 - Python would exit with 1
        traceback.print_exc()
        return UNCHECKED
    except KeyboardInterrupt:
        print_problem(about_leftovers(plan))
        raise
    return {"ok": DONE, "violated": FAILED, "unchecked": UNCHECKED}[verdict.result]


@contextmanager
def _catching_one_signal() -> Iterator[Callable[[], bool]]:
    """Yield a function that says whether a stop signal has arrived. A later one raises KeyboardInterrupt."""
    caught: list[float] = []

    def catch(_number: int, _frame: object) -> None:
        caught.append(time.monotonic())
        if caught[-1] - caught[0] > _SAME_SIGNAL_S:
            raise KeyboardInterrupt

    handlers = {number: signal.signal(number, catch) for number in stop_signals()}
    try:
        yield lambda: bool(caught)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
