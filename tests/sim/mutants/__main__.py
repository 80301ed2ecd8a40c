"""Checks that the tests detect each mutant: `make mutants`."""

import argparse
import logging
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.sim.mutants.detection import detect
from tests.sim.mutants.registry import GROUP_OF, GROUPS, MUTANTS


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants", description="Check that tests detect mutants.")
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these mutants")
    parser.add_argument("--group", choices=[group.title for group in GROUPS], help="only the mutants of this group")
    parser.add_argument(
        "--schedules", action="store_true", help="test the simulators: use no directed tests and no transcripts"
    )
    parser.add_argument("--limit", type=int, help="the number of schedules after which a search gives up")
    parser.add_argument("--processes", type=int, help="default: one for each core")
    return parser


def main() -> int:
    """Print what detects each mutant; return 1 if one is not detected."""
    parser = _parser()
    arguments = parser.parse_args()
    candidates = [
        name
        for name, mutant in MUTANTS.items()
        if arguments.group in (None, GROUP_OF[name].title) and (mutant.is_simulated or not arguments.schedules)
    ]
    names = arguments.names or candidates
    for name in names:
        if name not in candidates:
            parser.error(f"{name!r} is not one of these mutants: {', '.join(candidates)}")
    detect_one = partial(detect, only_schedules=arguments.schedules, limit=arguments.limit)
    detected = 0
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(arguments.processes, context, initializer=logging.disable) as executor:
        for name, verdict in zip(names, executor.map(detect_one, names), strict=True):
            print(f"{'' if verdict.is_detected else 'NOT DETECTED: '}{name}: {verdict.reason}", flush=True)
            detected += verdict.is_detected
    print(f"{detected} of {len(names)} mutants detected")
    return 0 if detected == len(names) else 1


if __name__ == "__main__":
    sys.exit(main())
