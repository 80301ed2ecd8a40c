"""Counts what one call costs a client and three nodes, and compares that with its budget in `tests/costs.json`.

    python -m tests.costs                   print the counts and the budgets
    python -m tests.costs --explain SET     print the functions that one row calls
    python -m tests.costs --write           make the counts the new budgets

Unlike times, counts are the same on each machine, so CI can check them. They do not include sockets and files.

- messages: between the client and the nodes, and among the nodes.
- turns: of all nodes.
- calls: of gimmal's functions, in the client and the nodes.
- interpreted: those calls whose module the wheel does not compile. Each takes several times as long as the others.
"""

import argparse
import inspect
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from tests.compiled import listed_modules
from tests.harness.cluster.serial_cluster import SerialClient, SerialCluster

TOLERANCE: Final = 0.1
"""The share by which a count may exceed its budget, so that an ordinary change needs no new one."""

_INTERPRETED_BUDGET_MIN: Final = 10.0
"""With a smaller budget, the tolerance would not allow a single further call."""

_BUDGETS: Final = Path(__file__).with_suffix(".json")
_KEYS: Final = [f"key:{number}" for number in range(20)]
_COMPILED: Final = frozenset(listed_modules())


def _get(db: SerialClient, key: str) -> None:
    assert db.get(key) == 1


def _set(db: SerialClient, key: str) -> None:
    assert db.set(key, 1)


def _set_with_ttl(db: SerialClient, key: str) -> None:
    assert db.set(key, 1, ttl=600)


def _job(db: SerialClient, key: str) -> None:
    queue = db.queue("jobs")
    queue.produce(key)
    message = queue.consume(timeout=1.0)
    assert message is not None
    queue.ack(message)


def _transaction(db: SerialClient, key: str) -> None:
    """Read one key and write two, which mostly have different leaders."""
    with db.transaction() as transaction:
        transaction.set(key, transaction.get(key) + 1)
        transaction.incr("total")


ROWS: Final[dict[str, tuple[Callable[[SerialClient, str], None], dict[str, Any]]]] = {
    "GET": (_get, {}),
    "SET": (_set, {}),
    "SET with disks": (_set_with_ttl, {"data_dir": Path("never-opened"), "max_memory": 2**30}),
    "job": (_job, {}),
    "transaction": (_transaction, {}),
}
"""The operation of each row, and the settings of its nodes."""


class Cost(NamedTuple):
    """The averages for one operation. `calls` are by module and function, the most frequent first."""

    counts: dict[str, float]
    calls: dict[tuple[str, str], float]


@contextmanager
def _counting_calls() -> Iterator[Counter[tuple[str, str]]]:
    """Count calls of functions that are written with `def`, and are no generators.

    Versions of Python differ in how they report comprehensions, generators and the methods of dataclasses.
    """
    calls = Counter[tuple[str, str]]()

    def on_event(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and (module := frame.f_globals.get("__name__", "")).startswith("gimmal."):
            code = frame.f_code
            is_written = code.co_name.isidentifier() and code.co_filename.endswith(".py")
            if is_written and not code.co_flags & inspect.CO_GENERATOR:
                calls[module, code.co_qualname] += 1

    before = sys.getprofile()
    sys.setprofile(on_event)  # coverage and debuggers use the other hook, `settrace`
    try:
        yield calls
    finally:
        sys.setprofile(before)


def measure(row: str) -> Cost:
    """Return the cost of a row, once its keys, its queue and its write sessions exist."""
    operation, settings = ROWS[row]
    cluster = SerialCluster(**settings)
    db = SerialClient(cluster)
    db.set_many(dict.fromkeys(_KEYS, 1))
    for key in _KEYS:
        operation(db, key)
    counts = cluster.counts
    counts.clear()
    with _counting_calls() as calls:
        for key in _KEYS:
            operation(db, key)
    counts["calls"] = calls.total()
    counts["interpreted"] = sum(count for (module, _), count in calls.items() if module not in _COMPILED)
    return Cost(
        {name: round(count / len(_KEYS), 1) for name, count in counts.items()},
        {function: count / len(_KEYS) for function, count in calls.most_common()},
    )


def budget_of(row: str) -> dict[str, float]:
    """Return the budget of each count of a row."""
    budget: dict[str, float] = json.loads(_BUDGETS.read_text("utf-8"))[row]
    return budget


def _write_budgets(counts_by_row: dict[str, dict[str, float]]) -> None:
    budgets = {
        row: counts | {"interpreted": max(counts["interpreted"], _INTERPRETED_BUDGET_MIN)}
        for row, counts in counts_by_row.items()
    }
    _BUDGETS.write_text(json.dumps(budgets, indent=2) + "\n", "utf-8")


def exceeded(counts: dict[str, float], budget: dict[str, float]) -> list[str]:
    """Return the names of the counts that exceed their budget by more than the tolerance."""
    return [name for name, count in counts.items() if count > budget[name] * (1 + TOLERANCE)]


def describe(counts: dict[str, float], budget: dict[str, float]) -> str:
    """Return the counts and their budgets as one line."""
    return ", ".join(f"{count:g} {name} (budget {budget[name]:g})" for name, count in counts.items())


def main() -> int:
    """Run the command line, and return the exit status: 1 if a budget is exceeded."""
    parser = argparse.ArgumentParser(prog="python -m tests.costs", description="Count what one call costs.")
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--explain", choices=ROWS, help="print the functions that a row calls")
    actions.add_argument("--write", action="store_true", help="make the counts the new budgets")
    arguments = parser.parse_args()
    if arguments.explain:
        for (module, function), count in measure(arguments.explain).calls.items():
            print(f"{count:6.1f} {module} {function}{'' if module in _COMPILED else ' (interpreted)'}")
        return 0
    counts_by_row = {row: measure(row).counts for row in ROWS}
    if arguments.write:
        _write_budgets(counts_by_row)
    for row, counts in counts_by_row.items():
        print(f"{row}: {describe(counts, budget_of(row))}")
    return int(any(exceeded(counts, budget_of(row)) for row, counts in counts_by_row.items()))


if __name__ == "__main__":
    sys.exit(main())
