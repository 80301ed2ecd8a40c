"""The command line of the matrix."""

import argparse
import gc
import json
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import geometric_mean

from benchmarks.builds import environment_for
from benchmarks.harness.record import RESULTS, facts, processors, write_results
from benchmarks.harness.report import table
from benchmarks.matrix.families import FAMILIES, LARGE
from benchmarks.matrix.groups import groups_table
from benchmarks.matrix.rows import Call, Row
from benchmarks.matrix.stores import Stores
from benchmarks.matrix.timing import Cost, measure

Costs = dict[str, tuple[Cost, Cost | None]]
"""The cost of gimmal and of its peer, by the name of the row."""


def chosen_rows(family: str, options: argparse.Namespace) -> Iterator[tuple[str, Row, str]]:
    """Yield the name, the row and the interface for what the command line selects of a family."""
    for row in FAMILIES[family](options.large):
        for interface in row.interfaces:
            name = f"{family}/{row.title}/{interface}"
            if any(re.search(pattern, name) for pattern in options.patterns):
                yield name, row, interface


def measure_family(family: str, options: argparse.Namespace) -> Costs:
    """Measure the chosen rows of a family, and print each."""
    costs: Costs = {}
    with Stores() as stores:

        def cost(call: Call, interface: str, *, is_peer: bool = False) -> Cost:
            store, client = (stores.peer if is_peer else stores.ours)(interface)
            return measure(call, store, client, stores.runner if interface == "aio" else None, options.seconds)

        for name, row, interface in chosen_rows(family, options):
            ours, call = cost(row.ours_through(interface), interface), row.peer_through(interface)
            costs[name] = ours, cost(call, interface, is_peer=True) if call and not options.no_peer else None
            print(f"{name:<60}", *[f"{cell:>10}" for cell in _cells(*costs[name])], file=sys.stderr, flush=True)
    gc.unfreeze()
    return costs


def _cells(ours: Cost, peer: Cost | None) -> list[str]:
    figures = [f"{seconds * 1e6:,.0f}" for seconds in (*ours, *(peer or ()))]
    return [*figures, *([f"{ours.cpu_s / peer.cpu_s:.1f}"] if peer else ["-"] * 4)]


def beside_peers(options: argparse.Namespace) -> None:
    """Measure the chosen rows, and report them with their groups."""
    head = facts()
    costs = {name: pair for family in FAMILIES for name, pair in measure_family(family, options).items()}
    groups = groups_table({name: ours.cpu_s / peer.cpu_s for name, (ours, peer) in costs.items() if peer})
    columns = "row", "CPU, µs", "in the client", "wall", "peer: CPU", "in the client", "wall", "ratio"
    rows = table(columns, [(name, *_cells(*pair)) for name, pair in costs.items()])
    write_results(options.output, head, [rows, groups], costs)
    if options.write:
        from benchmarks.pages import DOCS, replace_section, without_targets  # noqa: PLC0415  # it needs matplotlib

        method = (
            f"One run of `make bench-matrix`, with gimmal {head['gimmal']}. Clients and servers shared {processors()}."
        )
        replace_section(DOCS / "explanation" / "performance.md", "matrix", without_targets(groups), method)


def _build(stack: ExitStack, name: str) -> Path:
    """Return a directory with the package: the named one, or one with the source of the named commit."""
    if Path(name, "gimmal").is_dir():
        return Path(name)
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
    archive = subprocess.check_output(["git", "archive", name, "gimmal"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return Path(directory)


def compare(builds: Sequence[str], options: argparse.Namespace) -> None:
    """Measure two builds, each in processes of its own and family by family, and report the ratio of their costs."""
    head = facts() | {"gimmal": " and ".join(builds)}
    results: list[dict[str, float]] = [{}, {}]
    with ExitStack() as stack:
        environments = [environment_for(stack, _build(stack, name)) for name in builds]
        stem = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")), "rows")
        for family in FAMILIES:
            names = [f"^{re.escape(name)}$" for name, _, _ in chosen_rows(family, options)]
            flags = f"--large={options.large}", f"--seconds={options.seconds}", f"--output={stem}", "--no-peer"
            for environment, result in zip(environments, results, strict=True) if names else ():
                command = [sys.executable, "-m", "benchmarks.matrix", *flags, *names]
                subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
                found = json.loads(stem.with_suffix(".json").read_text())["results"]
                result |= {name: Cost(*ours).cpu_s for name, (ours, _) in found.items()}
    before, after = results
    ratios = {name: after[name] / before[name] for name in before}
    lines = [
        (name, f"{before[name] * 1e6:,.0f}", f"{after[name] * 1e6:,.0f}", f"{ratios[name]:.2f}") for name in ratios
    ]
    rows = table(("row", "CPU before, µs", "after", "ratio"), lines)
    write_results(options.output, head, [rows, f"Geometric mean: {geometric_mean(ratios.values()):.2f}"], results)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description="Time each call of gimmal through each interface, beside its peer.")
    parser.add_argument("patterns", nargs="*", default=[""], help="regular expressions for names of rows, as ^lists/")
    parser.add_argument("--list", action="store_true", help="only print the names of the rows")
    parser.add_argument("--large", type=int, default=LARGE, help="keys or members of the largest inputs (%(default)s)")
    parser.add_argument("--seconds", type=float, default=0.4, help="for each side of a row (%(default)s)")
    parser.add_argument("--no-peer", action="store_true", help="measure only gimmal")
    parser.add_argument("--compare", nargs=2, metavar="BUILD", help="two commits, or directories with the package")
    parser.add_argument("--output", type=Path, default=RESULTS / "matrix", metavar="STEM", help="STEM.md, STEM.json")
    parser.add_argument("--write", action="store_true", help="put the table of groups into the documentation")
    options = parser.parse_args()
    names = [name for family in FAMILIES for name, _, _ in chosen_rows(family, options)]
    if not names:
        parser.error("no row matches: --list shows the names")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.list:
        print(*names, sep="\n")
    elif options.compare:
        compare(options.compare, options)
    else:
        beside_peers(options)


if __name__ == "__main__":
    main()
