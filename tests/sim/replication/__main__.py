"""Command line of the replication simulator: `python -m tests.sim.replication --seeds 10000`, `--seed 7`."""

import argparse
import sys

from tests.sim.mutants.ablation import Registry
from tests.sim.mutants.page import PAGE, page
from tests.sim.mutants.registry import REGISTRIES, REGISTRY_BY_TITLE, RULES
from tests.sim.mutants.search import Search, search_all, search_schedules
from tests.sim.replication.runner import SCHEDULES

_SEARCH_S = 120.0


def main() -> int:
    """Run the command of the arguments. Return 1 if a check failed."""
    parser = SCHEDULES.parser("Simulate only replication.")
    parser.add_argument("--without", choices=RULES, metavar="RULE", help=f"disable a rule: {', '.join(RULES)}")
    parser.add_argument("--ablations", action="store_true", help="find a schedule that detects each missing rule")
    parser.add_argument("--registry", choices=REGISTRY_BY_TITLE, help="with --ablations: only these rules")
    parser.add_argument("--within", type=float, default=_SEARCH_S, help="with --ablations: CPU seconds per rule")
    parser.add_argument("--write", action="store_true", help=f"with --ablations: write {PAGE.parent.name}/{PAGE.name}")
    arguments = parser.parse_args()
    if arguments.ablations:
        if arguments.write and arguments.registry:
            parser.error("--write needs the results of all registries: omit --registry")
        return _search_all(arguments)
    if arguments.without and arguments.seed is None:
        registry = _registry_of(arguments.without).title
        print(search_schedules(Search(registry, arguments.without, arguments.first, arguments.within)).line())
        return 0
    if arguments.without and _registry_of(arguments.without).run_one != SCHEDULES.run_one:
        parser.error(f"{arguments.without!r} is a rule of leases: use python -m tests.sim.cluster.leases")
    changes = RULES[arguments.without].changes if arguments.without else ()
    return SCHEDULES.run(arguments, changes)


def _registry_of(rule: str) -> Registry:
    return next(registry for registry in REGISTRIES if rule in [ablation.title for ablation in registry.ablations])


def _search_all(arguments: argparse.Namespace) -> int:
    titles = [arguments.registry] if arguments.registry else list(REGISTRY_BY_TITLE)
    found = []
    for row in search_all(titles, arguments.first, arguments.within):
        print(row.line(), flush=True)
        found.append(row)
    if arguments.write:
        PAGE.write_text(page(found, arguments.first, arguments.within), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
