"""The load generator of `gimmal bench` and of `benchmarks/scale`: starts the processes, and merges their replies."""

import os
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from typing import TypeVar

from gimmal.bench.plan import Plan
from gimmal.bench.process import Order
from gimmal.bench.samples import Sample
from gimmal.bench.verdict import Finding, Verdict
from gimmal.errors import GimmalError
from gimmal.system.children import start_without_stop_signals

_Reply = TypeVar("_Reply", Sample, Verdict)


class Load:
    """Controls the processes of a plan. It can be started and stopped many times. Get it from `prepared`.

    If a process dies, the others go on, and the verdict says that the check is incomplete.
    """

    def __init__(self, connections: dict[int, Connection]) -> None:
        self.pids = list(connections)
        self._connections = connections
        self._findings = Counter[Finding]()  # from the samples, so that they outlive their process
        self._collect(Sample())

    @property
    def is_complete(self) -> bool:
        """Whether all processes have replied so far."""
        return len(self._connections) == len(self.pids)

    def start(self) -> None:
        self._ask("start", Sample())

    def sample(self) -> Sample:
        """Return the calls that have ended since the start or the previous sample."""
        return self._ask("sample", Sample())

    def stop(self) -> Sample:
        """Wait for the calls in progress, and return the last sample."""
        return self._ask("stop", Sample())

    def finish(self) -> Verdict:
        """Check and remove the data of a load that has stopped. The caller has to `conclude` the verdict."""
        verdict = self._ask("finish", Verdict(self._findings.copy()))
        if not self.is_complete:
            verdict.merge(Verdict(doubt="a process of the bench has exited unexpectedly", has_leftovers=True))
        return verdict

    def _ask(self, order: Order, total: _Reply) -> _Reply:
        for connection in self._connections.values():
            with suppress(ConnectionError):  # `_collect` notices it
                connection.send(order)
        return self._collect(total)

    def _collect(self, total: _Reply) -> _Reply:
        for pid, connection in list(self._connections.items()):
            try:
                reply = connection.recv()
            except (EOFError, OSError):
                del self._connections[pid]
                continue
            if isinstance(reply, GimmalError):
                raise reply
            total.merge(reply)
            self._findings.update(reply.findings)
        return total


@contextmanager
def prepared(plan: Plan) -> Iterator[Load]:
    """Yield a load that is ready to start. However the block ends, the processes remove their data and exit.

    Raises:
        GimmalError: a process could not connect or prepare its callers, for example for lack of a permission.
    """
    with ExitStack() as processes, ExitStack() as sockets:  # all sockets close before the first process is awaited
        connections = {}
        for index in range(plan.processes):
            ours, theirs = _connection_pair()
            sockets.enter_context(ours).send((plan, index))
            with theirs:
                connections[processes.enter_context(_spawn(theirs.fileno())).pid] = ours
        yield Load(connections)


def _spawn(handle: int) -> "subprocess.Popen[bytes]":
    """Start a process that Ctrl-C does not stop, because it still has work to do then."""
    environment = {"PYTHONPATH": os.pathsep.join(sys.path)}  # the same gimmal, wherever we have found it
    return start_without_stop_signals(["-P", "-m", "gimmal.bench.process", str(handle)], [handle], environment)


def _connection_pair() -> tuple[Connection, Connection]:
    """Return two connected sockets. On Windows, `multiprocessing.Pipe` would return pipes."""
    first, second = socket.socketpair()
    first.settimeout(None)
    second.settimeout(None)
    return Connection(first.detach()), Connection(second.detach())
