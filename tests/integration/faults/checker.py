"""Final checks after fault injection: no acknowledged write is lost, and all results are linearizable."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from gimmal.client.sync.client import Client
from gimmal.errors import GimmalError
from gimmal.testing import ConsistencyViolation
from tests.checkers.history import Operation
from tests.checkers.linearizability import check_linearizability
from tests.checkers.search import Undecided
from tests.integration.faults.cluster_control import ClusterControl
from tests.integration.faults.record import Record, now

_AT_ONCE: Final = 500
_VIOLATIONS_SHOWN_MAX: Final = 10


def check_data(cluster: ClusterControl, record: Record, report: Callable[[str], None]) -> list[str]:
    """Read all data after the clients have stopped and the cluster has recovered. Return the violations."""
    found = list(record.violations[:_VIOLATIONS_SHOWN_MAX])
    acknowledged = record.acknowledged  # without the final reads
    with cluster.connect(timeout=30.0) as client:
        _read_registers(client, record)
        found += _counters(client, record)
        found += _elements(client, record)
    try:
        check_linearizability(record.history).raise_if_wrong()
    except (ConsistencyViolation, Undecided) as error:
        found.append(str(error))
    if not found:
        report(f"checked: none of the writes among {acknowledged:,} acknowledged operations is lost")
        report(f"checked: {len(record.history):,} reads and writes of shared keys are linearizable")
        report(f"checked: {len(record.counters)} counters have each acknowledged increment exactly once")
    return found + check_replicas(cluster, report)


def check_replicas(cluster: ClusterControl, report: Callable[[str], None]) -> list[str]:
    """Return a violation unless the replicas of each partition have the same data."""
    comparison = cluster.compare_replicas(30.0)
    if not comparison.is_good:
        return [f"replicas differ: {comparison.differing}; never compared at the same entry: {comparison.unsettled}"]
    report(f"checked: the replicas of all {comparison.equal} partitions are equal")
    return []


def _read_registers(client: Client, record: Record) -> None:
    """Add the final values of all registers to the history."""
    for keys in _in_parts(map(str, record.history.by_key())):
        tokens = [record.history.begin("final read", Operation.get(key), now()) for key in keys]
        values = client.get_many(keys)
        for token, key in zip(tokens, keys, strict=True):
            record.end(token, values.get(key), now())


def _counters(client: Client, record: Record) -> Iterator[str]:
    for key, ledger in record.counters.items():
        try:
            ledger.check(client.get(key, 0)).raise_if_wrong()
        except ConsistencyViolation as error:
            yield f"counter {key}: {error}"


def _elements(client: Client, record: Record) -> Iterator[str]:
    try:
        there = set(client.scan("e"))
        record.elements.check(there).raise_if_wrong()
        for keys in _in_parts(sorted(there)):
            others = {key: value for key, value in client.get_many(keys).items() if key != value}
            if others:
                yield f"keys with values that were never written: {others}"
    except (ConsistencyViolation, GimmalError) as error:
        yield f"keys that were set once: {error}"


def _in_parts(keys: Iterable[str]) -> Iterator[list[str]]:
    rest = iter(keys)
    while part := list(islice(rest, _AT_ONCE)):
        yield part
