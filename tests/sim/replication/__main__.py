"""Command line of the replication simulator: `python -m tests.sim.replication --seeds 10000`, `--seed 7`."""

import sys

from tests.sim.mutants.registry import GROUP_OF, MUTANTS, run_replication
from tests.sim.replication.runner import SCHEDULES

if __name__ == "__main__":
    mutants = {name: mutant.changes for name, mutant in MUTANTS.items() if GROUP_OF[name].run is run_replication}
    sys.exit(SCHEDULES.main("Simulate only replication.", mutants))
