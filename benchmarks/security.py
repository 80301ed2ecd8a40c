"""The suite about the cost of encryption and permissions: each row of the default suites that measures a speed."""

from dataclasses import replace

from benchmarks.channels import rows as channels
from benchmarks.harness.metrics import RATE, TIME, TOTAL_CPU
from benchmarks.harness.rows import Row, Suite, Target
from benchmarks.keys import rows as keys
from benchmarks.queues import rows as queues
from benchmarks.servers import PERMISSIONS, Gimmal

NOTES = """\
Each row runs on three clusters. The first has no authentication. In the second, all connections are encrypted, and the
clients may do everything. In the third, each of their permissions also lists three prefixes, the last of which matches.
The ratios compare the CPU time per operation, of clients and nodes together."""

TARGETS = (
    Target(1.2, "gimmal (no keys)", "gimmal (admin key)", TOTAL_CPU),
    Target(1.05, "gimmal (admin key)", "gimmal (permissions)", TOTAL_CPU),
)


def secured(row: Row) -> Row:
    """Return a row that compares gimmal without keys, with an admin key, and with permissions."""
    gimmal = row.systems[0]
    assert isinstance(gimmal.deployment, Gimmal)
    systems = [
        gimmal._replace(deployment=replace(gimmal.deployment, access=access), variant=access)
        for access in ("no keys", *PERMISSIONS)
    ]
    return Row(f"secure-{row.name}", row.title.removesuffix(", WAIT"), row.load, systems, TARGETS)


ROWS = [secured(row) for row in (*keys.ROWS, *queues.ROWS, *channels.ROWS) if row.metrics[0] in (RATE, TIME)]
SUITE = Suite("security", ROWS, NOTES)
