"""Command line of the simulator: `make sim SEEDS=1000`, `make sim SEED=7`."""

import sys

from tests.sim.cluster.runner import SCHEDULES

if __name__ == "__main__":
    sys.exit(SCHEDULES.main("Simulate whole clusters in virtual time.", {}))
