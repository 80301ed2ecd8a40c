"""Mutants of the pace of background work."""

from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Any, Final

from gimmal.timing.pace import Pace
from tests.sim.cluster.checks.background_work import WORK_ENDS
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import Machine, Plan, address_of
from tests.sim.mutants.mutant import Mutant


def _without_faults(plan: Plan) -> Plan:
    machines = tuple(Machine(f"n{number}", 0.1, 3, is_durable=True, zone="") for number in (1, 2, 3))
    seeds = tuple(address_of(machine.name) for machine in machines)
    calm = Plan(plan.seed, (), machines, seeds, NetworkConditions(), batches=plan.batches, heal_at=20.0, ends_at=20.0)
    return replace(calm, has_lasting_keys=True)


def _rests_for_ever(original: Callable[..., float]) -> Callable[..., float]:
    """Let the first step of a leader's work be its last. If disks stopped too, no cluster would form."""

    def ready_at_s(pace: Pace, **options: Any) -> float:
        return inf if pace._items and not pace._has_whole_steps else original(pace, **options)

    return ready_at_s


BACKGROUND_WORK: Final = (
    Mutant(
        "background work rests for ever",
        ((Pace, "ready_at_s", _rests_for_ever),),
        detected_by=(WORK_ENDS,),
        workload=_without_faults,
    ),
)
