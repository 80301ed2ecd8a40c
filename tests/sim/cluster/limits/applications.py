"""Runs applications on the client machines. An application is a generator that yields calls, and seconds to pause."""

from collections.abc import Generator
from functools import partial
from random import Random
from typing import Any, Final, TypeAlias

from gimmal.client.core.calls import Call
from tests.sim.cluster.client import ClientMachine, Clients, resume
from tests.sim.cluster.plan import Plan
from tests.sim.cluster.world import World

Application: TypeAlias = Generator[object, Any, None]

_TIMEOUTS_S: Final = (0.5, 2.0, 5.0)
_CONNECT_EVERY_S: Final = 0.2


def padded(text: str, plan: Plan, percent: float) -> bytes:
    """Return a value that takes a part of `max_memory`. Few large values fill a node with little CPU time."""
    return text.encode().ljust(int((plan.limits.max_memory_bytes or 0) * percent / 100))


def unpadded(value: bytes) -> str:
    """Return the text in a value of `padded`."""
    return value.partition(b" ")[0].decode()


class Applications:
    """The applications of one workload. `running_count` of them have not ended."""

    def __init__(self, world: World, clients: Clients, rng: Random) -> None:
        self.running_count = 0
        self._world = world
        self._clients = clients
        self._rng = rng

    def start(self, application: Application) -> None:
        """Run an application on any client that has connected."""
        self.running_count += 1
        self._connect(application)

    def _connect(self, application: Application) -> None:
        machine = self._rng.choice(self._clients.machines)
        if machine.core.table is None:
            self._world.plan_in(_CONNECT_EVERY_S, partial(self._connect, application))
        else:
            self._proceed(machine, application, None)

    def _proceed(self, machine: ClientMachine, application: Application, done: Call[Any] | None) -> None:
        try:
            step = resume(application, done)
        except StopIteration:
            self.running_count -= 1
            return
        if isinstance(step, Call):
            step.waiter = lambda call, now: self._proceed(machine, application, call)
            self._clients.start(machine, [step], self._rng.choice(_TIMEOUTS_S))
        else:
            assert isinstance(step, float)
            self._world.plan_in(step, partial(self._proceed, machine, application, None))
