"""Check of node leases: while a process may serve reads under its lease, no other node leads the same partitions.

A process that leads a partition by its own table, but not by the newest table of the cluster, must have no valid lease
by its own clock, whatever the clock's rate and however long the process was stopped. The check runs when a newer table
appears and at each later turn. A leader that transfers its leadership stops serving reads first, and is exempt.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from gimmal.cluster.table import Table
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

Around = Callable[[], tuple[float, Sequence["Host"]]]
"""The current time and all machines."""


class LeaseChecks:
    """Checks leases of processes with outdated tables."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self.around: Around = lambda: (0.0, ())

    def on_newest(self, newest: Table) -> None:
        """Check all processes when there is a newer table."""
        time, hosts = self.around()
        for host in hosts:
            if self.check_host(host, newest, time):
                self._counts["leaderships_replaced"] += 1

    def on_turn(self, host: "Host", newest: Table | None) -> None:
        """Check a process that may have an outdated table."""
        if newest is not None and host.table is not None and host.table.version < newest.version:
            time, _ = self.around()
            self.check_host(host, newest, time)

    def check_host(self, host: "Host", newest: Table, time: float) -> bool:
        """Check one process. Return whether it leads, by its own table, a partition that has another leader now."""
        inspector, table = host.inspector, host.table
        if host.core is None or inspector is None or table is None or table.cluster != newest.cluster:
            return False
        row = table.node(host.name)
        if row is None or row.incarnation != host.identity.incarnation:
            return False
        registered = newest.node(host.name)
        still_mine = host.name if registered is not None and registered.incarnation == row.incarnation else ""
        taken = [
            number
            for number, (mine, theirs) in enumerate(zip(table.partitions, newest.partitions, strict=True))
            if mine.leader == host.name and theirs.epoch > mine.epoch and inspector.serves(number)
            if theirs.leader != still_mine  # a reassignment may begin an epoch with its leader
        ]
        if taken and inspector.has_lease(host.clock.seconds(time)):
            number = taken[0]
            raise Violation(
                "leases are exclusive",
                f"{host.name} has a lease on partition {number}, whose leader in epoch "
                f"{newest.partitions[number].epoch} is {newest.partitions[number].leader} by table {newest.version}",
            )
        return bool(taken)
