"""Mutants of the rules for backups of a running cluster."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from gimmal.client.admin import backup
from gimmal.client.admin.backup_consistency import Pause
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.flows import Flow
from gimmal.node.data.scans import StateReaders
from gimmal.store.engine import READ_STATE
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.backup_checks import ONE_STATE, READABLE
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import Machine, Plan, with_routine
from tests.sim.cluster.transactions.workload import CONSISTENT
from tests.sim.mutants.mutant import Mutant, always

_NAMES: Final = ("n1", "n2", "n3")


def _backups(*other_kinds: str) -> Callable[[Plan], Plan]:
    """Return a workload whose only faults are those that the backups draw."""
    machines = tuple(Machine(name, 0.1, len(_NAMES), is_durable=True, zone="") for name in _NAMES)

    def workload(plan: Plan) -> Plan:
        calm = Plan(plan.seed, (), machines, tuple(map(kinds.address_of, _NAMES)), NetworkConditions())
        calm = replace(calm, restart_after_s=0.5, batches=100, has_transactions=True, heal_at=25.0)
        return with_routine(calm, [kinds.BACKUPS, kinds.SMALL_CHUNKS, *other_kinds])

    return workload


def _accept_all_chunks(core: ClientCore, reader: int, cursors: Mapping[int, Any]) -> Flow[dict[int, Any]]:
    asked = core.first_of_each_leader(cursors)
    results = yield Call([(one, (READ_STATE, reader, cursors[one].chunk_index)) for one in asked], list)
    return {partition: result and (None, *result) for partition, result in zip(asked, results, strict=True)}


BACKUPS: Final = (
    Mutant(
        "leader continues a backup from another state",
        ((StateReaders, "_keeps", always(True)),),
        detected_by=(READABLE, ONE_STATE),
        workload=_backups(),
        has_recovery=False,
    ),
    Mutant(
        "backup at level 1 ignores a change of leaders",
        ((backup, "_read_chunks_at_level_1", lambda original: _accept_all_chunks),),
        detected_by=(READABLE, ONE_STATE),
        workload=_backups(kinds.EARLIER_LEVEL),
        has_recovery=False,
    ),
    Mutant(
        "consistent backup ignores transactions",
        ((Pause, "around", lambda original: lambda pause, reading, timeout: reading),),
        detected_by=(CONSISTENT,),
        workload=_backups(),
        has_recovery=False,
    ),
)
