import asyncio
import inspect
import os
import sys
import traceback

from redis_packages import caches, jobs, limits_and_locks, messages

name, url = sys.argv[1:]
(use,) = (getattr(module, name) for module in (caches, jobs, limits_and_locks, messages) if hasattr(module, name))


def exit_now(status):
    """Exit without waiting for the threads of workers. The test ends their processes."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


async def run_and_exit():
    try:
        await use(url)
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        exit_now(1)
    exit_now(0)


try:
    asyncio.run(run_and_exit()) if inspect.iscoroutinefunction(use) else use(url)
except Exception:  # noqa: BLE001
    traceback.print_exc()
    exit_now(1)
exit_now(0)
