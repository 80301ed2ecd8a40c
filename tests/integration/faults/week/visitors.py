"""Clients that keep raising counters at a site, while a backup with the same counters is restored there.

Each makes one call at a time, and goes round the partitions. So its results show whether it got in while the data was
deleted or loaded in part, and whether one of its writes has taken the place of a value of the backup.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import gimmal
from gimmal.wire.limits import TIMEOUT_MAX_S
from tests.integration.faults.week.background import repeating
from tests.integration.faults.week.checks import COUNT_IN_BACKUP, Visit
from tests.integration.waiting import wait_until

COUNTERS_BY_VISITOR = [[f"shop.visits:{visitor}-{number}" for number in range(32)] for visitor in range(3)]
COUNTERS_IN_BACKUP = {counter: COUNT_IN_BACKUP for counters in COUNTERS_BY_VISITOR for counter in counters}
PAUSE_S = 0.05


@contextmanager
def visiting(url: str) -> Iterator[list[list[Visit]]]:
    """Yield the results of each visitor. Each has raised all its counters before the block, and does so after it."""
    visits_by_visitor: list[list[Visit]] = [[] for _ in COUNTERS_BY_VISITOR]

    def visit(db: gimmal.Client, counters: list[str], visits: list[Visit]) -> None:
        counter = counters[len(visits) % len(counters)]
        visits.append(Visit(counter, db.incr(counter)))

    def wait_for_a_round() -> None:
        for counters, visits in zip(COUNTERS_BY_VISITOR, visits_by_visitor, strict=True):
            goal = len(visits) + len(counters) + 1  # one call may be on its way
            wait_until(lambda: len(visits) >= goal, "a visitor has raised each counter")  # noqa: B023 - called at once

    with ExitStack() as stack:
        for counters, visits in zip(COUNTERS_BY_VISITOR, visits_by_visitor, strict=True):
            db = stack.enter_context(gimmal.connect(url, timeout=TIMEOUT_MAX_S))
            stack.enter_context(repeating(partial(visit, db, counters, visits), PAUSE_S))
        wait_for_a_round()
        yield visits_by_visitor
        wait_for_a_round()
