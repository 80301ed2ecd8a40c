"""The sandbox process that runs Lua scripts: `python -I -S worker.py FOLDER_OF_LUPA BYTES_MAX GATEWAY_PID`.

It imports nothing of gimmal, so that it starts quickly. Lua gets only strings and numbers from here, and talks to the
gateway through the standard streams by itself. So there is no Python object that a script could find.
"""

import _thread
import os
import resource
import sys
import time

assert sys.platform != "win32"  # the gateway does not run there

_PYTHON_BYTES = 128 * 2**20


def _exit_with(gateway_pid: int) -> None:
    """End the process after the gateway has ended, also in an endless script: lupa releases the GIL."""
    while os.getppid() == gateway_pid:
        time.sleep(0.5)
    os._exit(1)


def _restrict(bytes_max: int) -> None:
    """Forbid new descriptors, processes and file contents, in case a script exploits a bug of the interpreter."""
    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC):
        resource.setrlimit(limit, (0, 0))
    data_bytes = 3 * bytes_max + _PYTHON_BYTES  # Lua does not count the overhead of the allocator
    try:  # noqa: SIM105 - importing contextlib takes longer than all else here
        resource.setrlimit(resource.RLIMIT_DATA, (data_bytes, data_bytes))
    except ValueError:  # the limit is lower already, or macOS refuses it
        pass


def _source(name: str) -> bytes:
    with open(os.path.join(os.path.dirname(__file__), f"{name}.lua"), "rb") as file:
        return file.read()


def main(lupa_folder: str, bytes_max: int, gateway_pid: int) -> None:
    sys.path.append(lupa_folder)
    from lupa.lua51 import LuaRuntime  # noqa: PLC0415 - only now on the path

    lua = LuaRuntime(encoding=None, register_eval=False, register_builtins=False, max_memory=0)
    serve = lua.execute(_source("sandbox"), _source("cjson"), _source("binary"), bytes_max, name="=sandbox")
    lua.set_max_memory(bytes_max)
    _thread.start_new_thread(_exit_with, (gateway_pid,))
    os.close(sys.stderr.fileno())  # the log of the gateway, which was needed for errors of the start
    _restrict(bytes_max)
    serve()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
