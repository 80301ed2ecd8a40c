"""Command line of the fuzzers: `python -m tests.fuzz access --minutes 10`, `python -m tests.fuzz access --seed 7`."""

import sys

from tests.fuzz.registry import FUZZERS, cases_of

if __name__ == "__main__":
    name = sys.argv.pop(1) if len(sys.argv) > 1 else ""
    if name not in FUZZERS:
        sys.exit(f"usage: python -m tests.fuzz {{{','.join(FUZZERS)}}} [--minutes M] [--first N] [--seed N]")
    sys.exit(cases_of(name).main("Run a fuzzer.", {}))
