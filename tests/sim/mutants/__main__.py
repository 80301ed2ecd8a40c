"""Checks the seeds of the mutants, and searches for new ones where they are stale: `make sim PART=mutants`."""

import argparse
import multiprocessing
import sys
from functools import partial

from tests.sim.mutants.page import PAGE, page
from tests.sim.mutants.registry import GROUP_OF, GROUPS, MUTANTS
from tests.sim.mutants.search import search_by_name
from tests.sim.mutants.stored_seeds import Detection, read_detections, write_detections


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants", description="Search seeds for mutants.")
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these mutants")
    parser.add_argument("--group", choices=[group.title for group in GROUPS], help="only the mutants of this group")
    parser.add_argument("--schedules", type=int, help="give up after this many; default: as in the tests")
    parser.add_argument("--processes", type=int, help="default: one for each core")
    parser.add_argument("--write", action="store_true", help=f"store the seeds, and write {PAGE.name}")
    arguments = parser.parse_args()
    for name in arguments.names:
        if name not in MUTANTS:
            parser.error(f"{name!r} is no mutant; there are: {', '.join(MUTANTS)}")
        if not MUTANTS[name].needs_schedule:
            parser.error(f"{name!r} has no seed, because it is marked as rare or has a directed test")
    return arguments


def main() -> int:
    """Print the seed of each mutant; return 1 if one has none."""
    arguments = _arguments()
    with_seeds = [name for name, mutant in MUTANTS.items() if mutant.needs_schedule]
    names = [name for name in arguments.names or with_seeds if arguments.group in (None, GROUP_OF[name].title)]
    detections = {name: stored for name, stored in read_detections().items() if name in with_seeds}
    failures = 0
    with multiprocessing.get_context("spawn").Pool(arguments.processes) as pool:
        for found in pool.imap_unordered(partial(search_by_name, schedules=arguments.schedules), names):
            print(found.text(), flush=True)
            if found.detection is None:
                failures += 1
            else:
                detections[found.name] = Detection(found.detection.seed, found.detection.check)
            if arguments.write:  # after each mutant, so that an interrupted run keeps what it has found
                write_detections(detections)
                PAGE.write_text(page(detections), encoding="utf-8")
    print(f"{len(names) - failures} of {len(names)} mutants detected")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
