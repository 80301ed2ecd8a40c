"""`python -m benchmarks.limits [ROW...]`: shows that a client at a limit does not harm the others.

Each row starts three nodes with disks. It goes to the maximum, exceeds it, kills and restarts the leader, and releases
everything at once. Meanwhile a bystander writes to all partitions, with the default timeout.

A row fails if the limit is not as documented, if a call of the bystander fails, or if a healthy node is fenced.
The exit status is then 1.
"""

import argparse
import asyncio
import sys

from benchmarks.limits import channels, connections, keys, queues
from benchmarks.limits.trial import run_trial

ROWS = {row.__name__.replace("_", "-"): row for module in (keys, queues, channels, connections) for row in module.ROWS}
COLUMNS = ("row", "longest write", "in the failover", "peak memory of a node", "took", "result")


def main() -> int:
    """Print a table in Markdown, and return the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"{name:20} {(row.__doc__ or '').splitlines()[0]}" for name, row in ROWS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="by default, all")
    names = parser.parse_args().rows or list(ROWS)
    if unknown := [name for name in names if name not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; --help lists them")
    print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|", flush=True)
    has_failed = False
    for name in names:
        outcome = asyncio.run(run_trial(ROWS[name]))
        has_failed |= bool(outcome.faults)
        cells = (
            name,
            f"{outcome.longest_write_s:.2f} s ({outcome.slowest_phase})",
            f"{outcome.failover_write_s:.2f} s",
            f"{outcome.peak_bytes / 2**20:,.0f} MiB",
            f"{outcome.took_s:.0f} s",
            f"FAILED: {'; '.join(outcome.faults)}" if outcome.faults else "holds",
        )
        print(f"| {' | '.join(cells)} |", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
