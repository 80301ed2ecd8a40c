"""A load of several client processes, as those of a web server. Each has its own client and its own keys."""

import asyncio
import multiprocessing
import signal
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from benchmarks.harness.rows import Load, Session, System
from benchmarks.processes import STOP_TIMEOUT_S
from benchmarks.servers import Servers

# The threads of libzmq do not survive a fork, and new interpreters would each import the libraries of all systems.
_CONTEXT = multiprocessing.get_context("forkserver")


@dataclass
class Processes(Load):
    """Runs the load `each` in `count` processes at the same time. A wrong reply ends its process, and fails the row."""

    each: Load = field(default_factory=Load)
    count: int = 1

    async def open(self, session: Session) -> None:
        """Start the processes one after another: each opens a write session in every partition, which is much work."""
        _CONTEXT.set_forkserver_preload([__name__, type(self.each).__module__])
        self._pipes: list[Connection] = []
        children: list[BaseProcess] = []
        session.stack.callback(self._stop, children)
        for number in range(self.count):
            system = session.system._replace(name=f"{session.system.name} {number:03d}")  # keys depend on the name
            ours, theirs = _CONTEXT.Pipe()
            with theirs:
                arguments = theirs, self.each, session.name, system, session.servers
                child = _CONTEXT.Process(target=_serve, args=arguments, daemon=True)
                child.start()
            children.append(child)
            self._pipes.append(ours)
            self.client_pids.append(child.pid or 0)
            self.backend_pids += _result(ours)

    async def prepare(self, seconds: float) -> None:
        """Warm up in all processes."""
        self._call("prepare", seconds)

    async def run(self, seconds: float) -> int:
        """Return the operations of all processes."""
        return sum(self._call("run", seconds))

    async def verify(self) -> None:
        """Let each process check its keys."""
        self._call("verify")

    def _call(self, method: str, *arguments: object) -> list[Any]:
        for pipe in self._pipes:
            pipe.send((method, arguments))
        return [_result(pipe) for pipe in self._pipes]

    def _stop(self, children: list[BaseProcess]) -> None:
        for pipe in self._pipes:
            pipe.close()
        for child in children:
            child.join(STOP_TIMEOUT_S)
            child.kill()


def _result(pipe: Connection) -> Any:
    try:
        return pipe.recv()
    except EOFError:
        raise ChildProcessError("a client process has failed: its traceback is above") from None


def _serve(pipe: Connection, load: Load, name: str, system: System, servers: Servers) -> None:
    """Open a load, and call the methods that the pipe names, until the benchmark closes it or ends."""

    async def serve() -> None:
        async with AsyncExitStack() as stack:
            await load.open(Session(name, system, servers, stack, is_blocking=not load.tasks))
            pipe.send(load.backend_pids)
            while True:
                method, arguments = await asyncio.to_thread(pipe.recv)  # an asyncio client needs its loop meanwhile
                pipe.send(await getattr(load, method)(*arguments))

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the benchmark
    with suppress(EOFError, BrokenPipeError, ConnectionResetError):
        asyncio.run(serve())
