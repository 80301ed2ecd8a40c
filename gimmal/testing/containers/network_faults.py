"""Keeps the network faults of a `ContainerCluster`, and has a helper container inject them.

The helper enters the network namespaces of the nodes, so their own containers need no privileges. It runs
`packet_filter` in the image of the nodes, and starts only with the first fault.
"""

import inspect
import json
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Interface
from itertools import permutations, product
from typing import TYPE_CHECKING, Final, NamedTuple

from gimmal.errors import NoRoute
from gimmal.testing.cluster import tail_of
from gimmal.testing.containers import packet_filter
from gimmal.testing.containers.engine import Engine, explained
from gimmal.testing.containers.packet_filter import REPLIES, REQUESTS, Rule

if TYPE_CHECKING:
    from docker.models.containers import Container

# Containers can only read /proc/sys by default.
_START: Final = 'mount --options remount,bind,rw /proc/sys && exec python3 -c "$0"'
_REQUEST: Final = f'until test -p {REQUESTS}; do sleep 0.02; done; echo "$0" >{REQUESTS} && read -r _ <{REPLIES}'


class Machine(NamedTuple):
    """A running container: the id of its process, and its address in the cluster's network."""

    pid: int
    interface: IPv4Interface


class NetworkFaults:
    """The faults since the last `heal`. `machines` returns the nodes that are in the network now, by name."""

    def __init__(self, engine: Engine, machines: Callable[[], Mapping[str, Machine]]) -> None:
        self._engine = engine
        self._machines = machines
        self._helper: Container | None = None
        self._isolated: set[str] = set()
        self._without_clients: set[str] = set()
        self._cut: set[tuple[str, str]] = set()  # (sender, receiver)
        self._slow: dict[tuple[str, str], tuple[float, float]] = {}  # the delay and the loss of such a link

    def isolate(self, name: str, *, clients: bool) -> None:
        """Drop all packets between a node and the others; with `clients`, all its packets."""
        self._isolated.add(name)
        if clients:
            self._without_clients.add(name)
        self.apply()

    def partition(self, first: tuple[str, ...], second: tuple[str, ...], *, one_way: bool) -> None:
        """Drop all packets between two groups of nodes; with `one_way`, only those from the first to the second."""
        self._cut.update(product(first, second), () if one_way else product(second, first))
        self.apply()

    def slow(self, sender: str, receiver: str, delay_s: float, loss: float = 0.0) -> None:
        """Delay the packets from one node to another, and drop the share `loss` of them."""
        self._slow[sender, receiver] = delay_s, loss
        self.apply()

    def heal(self) -> None:
        """End all faults."""
        self._isolated, self._without_clients, self._cut, self._slow = set(), set(), set(), {}
        self.apply()

    def apply(self) -> None:
        """Put the faults into effect. Call it after each start of a node, which gets a new namespace and address."""
        if self._helper is None and not (self._isolated or self._cut or self._slow):
            return
        with explained("run the privileged container that injects network faults"):
            if self._helper is None:
                self._helper = self._create_helper()
            self._helper.start()  # without effect while it runs
            status, _ = self._helper.exec_run(["sh", "-c", _REQUEST, json.dumps(list(self._rules()))])
            log = self._helper.logs().decode(errors="backslashreplace") if status else ""
        if status:
            raise NoRoute(f"cannot change network faults: the helper container has failed:\n{tail_of(log)}")

    def _create_helper(self) -> "Container":
        return self._engine.create(
            "faults",
            entrypoint=["sh", "-c", _START, inspect.getsource(packet_filter)],
            user="0",
            # Not `privileged`: engines that lack one capability refuse that.
            cap_add=["NET_ADMIN", "NET_RAW", "SYS_ADMIN", "SYS_PTRACE"],
            security_opt=["apparmor=unconfined"],
            devices=["/dev/net/tun"],
            tmpfs={"/run": ""},
            pid_mode="host",
            network_mode="none",
        )

    def _rules(self) -> Iterator[Rule]:
        machines = self._machines()
        for name in self._without_clients.intersection(machines):
            pid, interface = machines[name]
            # Halves, because a route takes precedence over those for larger networks.
            for half in ("0.0.0.0/1", "128.0.0.0/1", *interface.network.subnets()):
                yield Rule(pid, str(half), delay_s=0.0, loss=1.0, drops_incoming=True)
        for sender, receiver in permutations(machines, 2):
            if sender in self._without_clients:
                continue
            link, pid, destination = (sender, receiver), machines[sender].pid, str(machines[receiver].interface.ip)
            if link in self._cut or self._isolated.intersection(link):
                yield Rule(pid, destination, delay_s=0.0, loss=1.0)
            elif link in self._slow:
                yield Rule(pid, destination, *self._slow[link])
