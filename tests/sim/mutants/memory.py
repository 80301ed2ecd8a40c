"""Mutants of the rules for a full store: what is evicted, and what lets a backlog drain."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from gimmal.client.queues import consumer_core
from gimmal.node.data import memory
from gimmal.node.data.eviction import Eviction
from gimmal.node.data.memory import MemoryLimits
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.history import KEPT
from tests.sim.cluster.limits.backlog_workload import DRAINS, NO_DEAD_LETTERS
from tests.sim.cluster.limits.cache_workload import MAKES_ROOM
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import Machine, Plan, with_limits
from tests.sim.mutants.mutant import Mutant, always


def _only(*drawn: str, eviction: str = kinds.MARKED, nodes: int = 3) -> Callable[[Plan], Plan]:
    """Return a workload without other faults, and with next to no other calls."""
    machines = tuple(Machine(f"n{number + 1}", 0.1, nodes, is_durable=True, zone="") for number in range(nodes))
    seeds = tuple(kinds.address_of(machine.name) for machine in machines)
    calm = Plan(0, (), machines, seeds, NetworkConditions(), batches=1, heal_at=20.0, ends_at=20.0)
    return lambda plan: with_limits(replace(calm, seed=plan.seed), list(drawn), eviction)


MEMORY: Final = (
    Mutant(
        "leader evicts kept keys",
        ((MemoryLimits, "is_cache", lambda original: lambda limits, keys, key: key in keys.records),),
        detected_by=(KEPT,),
        workload=_only(kinds.EVICTION),
    ),
    Mutant(
        "policy lru evicts locks",
        ((memory, "is_protected", always(False)),),
        detected_by=(KEPT,),
        workload=_only(kinds.EVICTION, eviction=kinds.LRU),
    ),
    Mutant(
        "cache counts as kept data",
        ((MemoryLimits, "kept", lambda original: lambda limits, part: (part.entries, part.size_bytes)),),
        detected_by=(MAKES_ROOM,),
        workload=_only(kinds.EVICTION),
    ),
    Mutant(
        "leader evicts nothing for a fuller follower",
        ((Eviction, "receive", always(None)),),
        detected_by=(MAKES_ROOM,),
        workload=_only(kinds.EVICTION, nodes=5),
    ),
    Mutant(
        "full node has no room for workers",
        ((memory, "ceiling_percent", lambda original: lambda *write, is_worker: original(*write, is_worker=False)),),
        detected_by=(DRAINS,),
        workload=_only(kinds.BACKLOG),
    ),
    Mutant(
        "full store uses up the attempts of a message",
        ((consumer_core, "store_fault_in", always(None)),),
        detected_by=(NO_DEAD_LETTERS,),
        workload=_only(kinds.BACKLOG, kinds.FULL_DISKS),
    ),
)
