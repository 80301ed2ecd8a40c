"""Runs trials of failure detection, and prints a table for each kind."""

import argparse
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from itertools import groupby

from benchmarks.harness.report import table_of
from benchmarks.membership.trials import TRIALS, Figures
from benchmarks.pages import DOCS, replace_section


def tables(results: Mapping[str, Figures]) -> list[str]:
    """Return the tables of trials, by name."""
    rows = [{"trial": name, **{column: _text(each) for column, each in row.items()}} for name, row in results.items()]
    return [table_of(list(of_kind)) for _, of_kind in groupby(rows, lambda row: row["trial"].partition("-")[0])]


def _text(figure: float) -> str:
    return f"{figure:,}" if isinstance(figure, int) else f"{figure:.2f}"


def main() -> None:
    """Run the trials of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.membership", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="seed of all random numbers")
    parser.add_argument("--jobs", type=int, default=1, help="number of trials to run in parallel")
    parser.add_argument("--only", metavar="PREFIX", default="", help=f"a prefix of: {', '.join(TRIALS)}")
    parser.add_argument("--write", action="store_true", help="update docs/internals/membership.md, if all trials run")
    options = parser.parse_args()
    if not (names := [name for name in TRIALS if name.startswith(options.only)]):
        parser.error(f"no trial begins with {options.only!r}; --help lists them")
    results = {}
    with ProcessPoolExecutor(options.jobs) as pool:
        for name, running in {name: pool.submit(TRIALS[name], options.seed) for name in names}.items():
            results[name] = running.result()
            print(f"{parser.prog} --seed {options.seed} --only {name}", flush=True)
    print(*tables(results), sep="\n\n")
    if options.write and len(results) == len(TRIALS):
        replace_section(DOCS / "internals" / "membership.md", "tables", *tables(results))


if __name__ == "__main__":
    main()
