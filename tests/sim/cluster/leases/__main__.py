"""Command line of the lease simulator: `python -m tests.sim.cluster.leases --seeds 1000`, `--seed 7`."""

import sys

from tests.sim.cluster.leases.runner import SCHEDULES
from tests.sim.mutants.leases import BY_TITLE


def main() -> int:
    """Run the command of the arguments. Return 1 if a check failed."""
    parser = SCHEDULES.parser("Simulate only leases.")
    parser.add_argument("--without", choices=BY_TITLE, metavar="RULE", help=f"disable a rule: {', '.join(BY_TITLE)}")
    arguments = parser.parse_args()
    changes = BY_TITLE[arguments.without].changes if arguments.without else ()
    if changes and arguments.seed is None:
        parser.error("--without needs --seed; to search for a seed: make ablations ARGS='--registry Leases'")
    return SCHEDULES.run(arguments, changes)


if __name__ == "__main__":
    sys.exit(main())
