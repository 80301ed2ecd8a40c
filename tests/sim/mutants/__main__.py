"""Prints the first seed that detects each mutant of the cluster simulator."""

from tests.sim.mutants.cluster import MUTANTS, SEEDS_MAX
from tests.sim.mutants.mutant import first_detection

if __name__ == "__main__":
    for mutant in MUTANTS:
        detection = first_detection(mutant, range(1, SEEDS_MAX + 1))
        print(f"{mutant.name}: {detection or 'not detected'}", flush=True)
