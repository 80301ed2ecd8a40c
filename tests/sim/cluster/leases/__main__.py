"""Command line of the lease simulator: `python -m tests.sim.cluster.leases --seeds 1000`, `--seed 7`."""

import sys

from tests.sim.cluster.leases.runner import SCHEDULES
from tests.sim.mutants.registry import GROUP_OF, MUTANTS, run_leases

if __name__ == "__main__":
    mutants = {name: mutant.changes for name, mutant in MUTANTS.items() if GROUP_OF[name].run is run_leases}
    sys.exit(SCHEDULES.main("Simulate only leases.", mutants))
