"""Mutation testing: a mutant is the product with one necessary check disabled, and the simulator must detect it.

A mutant has its own workload, a plan with a mix of faults in which the check matters often. Only this mix is tuned; the
checkers are those of all schedules. The same seeds must pass without the mutation, or the workload is invalid.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from tests.changes import Change, changed
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import Plan, draw_plan
from tests.sim.cluster.simulation import Simulation
from tests.sim.violation import Violation


@dataclass(frozen=True)
class Mutant:
    """A check of the product that can be disabled.

    `mutation` disables the check, and `detected_by` names the properties that are violated then. `setup` changes the
    product with and without the mutation. `detected_at` is the first seed, from 1, that detects the mutant; `python -m
    tests.sim.mutants` finds it. Without `has_recovery`, only the phase with faults runs: `setup` prevents recovery.
    """

    name: str
    mutation: Change
    workload: Callable[[Plan], Plan]
    detected_by: tuple[str, ...]
    setup: tuple[Change, ...] = ()
    has_recovery: bool = True
    detected_at: int = 1

    def run(self, seed: int, *, is_mutated: bool) -> Violation | None:
        """Run the workload's schedule of a seed, with or without the mutation. Return the violation, if any."""
        simulation = Simulation(self.workload(draw_plan(seed)), start_node)
        with changed((*self.setup, self.mutation) if is_mutated else self.setup):
            try:
                if self.has_recovery:
                    simulation.run()
                else:
                    simulation.run_faults()
            except Violation as violation:
                return violation
        return None


def first_detection(mutant: Mutant, seeds: Iterable[int]) -> tuple[int, Violation] | None:
    """Return the first of the seeds that detects a mutant as expected, and its violation."""
    for seed in seeds:
        violation = mutant.run(seed, is_mutated=True)
        if violation is not None and violation.check in mutant.detected_by:
            return seed, violation
    return None
