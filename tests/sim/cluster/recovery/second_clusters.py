"""Second clusters: a node that bootstraps alone has restarted empty, while its cluster could not reach it.

If it stores its replicas, it has to wait. Otherwise it creates a cluster.
Its machine leaves the group of the planned cluster, and so does each machine that joins it. A lone node must stop when
its cluster reaches it again. The operator then follows docs/how-to/recovery.md: an empty directory, and `--join`.

Sometimes the clients reach only the lone node for so long that their cluster counts as gone. `tests.sim.cluster.client`
checks what they do then.
"""

from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.faults import Faults, both_ways
from tests.sim.cluster.host import HOME, SECOND, Host
from tests.sim.cluster.recovery.damage import empty_directory
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.budget import Budget
    from tests.sim.cluster.client import Clients
    from tests.sim.cluster.world import World

_STOPS_IN_S: Final = 6.0
_RETRY_AFTER_S: Final = 0.5
_HIDDEN_S: Final = 22.0  # longer than a client needs to notice the loss of its cluster, and waits for it


class SecondClusters:
    """The second clusters of one schedule, and what the operator does about them."""

    def __init__(self, world: "World", budget: "Budget", faults: Faults, clients: "Clients", rng: Random) -> None:
        self._world = world
        self._budget = budget
        self._faults = faults
        self._clients = clients
        self._rng = rng
        world.on_stopped = self._on_stopped

    def begin(self) -> None:
        """Schedule the loss of the data of a node without seeds."""
        for host in self._world.hosts:
            if host.group == HOME and not host.settings.seeds:
                cut_s = self._rng.choice((0.0, 1.0, 4.0, 8.0, _HIDDEN_S))
                at = self._rng.uniform(6.0, 8.0 if cut_s == _HIDDEN_S else 20.0)  # all faults end after about 30 s
                self._world.plan(at, partial(self._empty, host, cut_s))

    def _empty(self, host: Host, cut_s: float) -> None:
        """Restart a node without its data. The others do not reach it for `cut_s` seconds."""
        world = self._world
        if self._faults.is_over or host.settings.seeds or host.retired:
            return
        if not host.is_up or host.group != HOME or not self._budget.may_bootstrap_again(host):
            world.plan_in(_RETRY_AFTER_S, lambda: self._empty(host, cut_s))
            return
        world.counts["first_nodes_emptied"] += 1
        world.kill(host)
        self._budget.damaged = host
        empty_directory(host, self._rng)
        host.clear()
        links = both_ways((host, other) for other in members(world))
        if cut_s == _HIDDEN_S:
            others = [other for other in members(world) if other is not host]
            links += both_ways((machine, other) for machine in self._clients.machines for other in others)
        self._faults.cut(links, cut_s)
        world.start(host)

    def _on_stopped(self, host: Host) -> None:
        self._world.counts["second_clusters_stopped"] += 1
        self._start_anew(host)

    def dissolve(self) -> None:
        """Check on a healed network that lone nodes stop. Then stop the second clusters that have grown."""
        world = self._world
        if self._hosts():
            world.run(world.now + _STOPS_IN_S)
        table = world.checks.tables.newest(HOME)
        for host in self._hosts():
            is_alone = host.table is not None and len(host.table.nodes) == 1
            row = table.node(host.name) if table is not None else None
            if is_alone and row is not None and row.peer == host.address:
                raise Violation("one cluster, never two", f"{host.name} still serves a cluster of its own")
            world.counts["second_clusters_dissolved"] += 1
            if host.is_up:
                world.kill(host)
            self._start_anew(host)

    def _hosts(self) -> list[Host]:
        return [host for host in self._world.hosts if host.group.startswith(SECOND) and not host.retired]

    def _start_anew(self, host: Host) -> None:
        empty_directory(host, self._rng)
        host.clear()
        host.settings = replace(host.settings, expect=0, seeds=tuple(one.address for one in members(self._world)))
        host.group = HOME
        self._world.plan_in(_RETRY_AFTER_S, lambda: self._faults.restart(host))
