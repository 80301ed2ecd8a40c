"""Whom the real detector calls slow, in all layouts of three to five nodes of which a minority has slow links.

Up to three nodes lead, each with any two followers or with all.
"""

from collections.abc import Iterator
from itertools import combinations, product
from typing import Final, TypeAlias

import pytest

from gimmal.cluster.slow_nodes import SlowNodeDetector
from gimmal.cluster.table import ALIVE, NodeRow, Table
from gimmal.version import FEATURE_LEVEL
from gimmal.wire.peer_messages import BLANK, LatencyReport
from tests.slow import slow_after

_Layout: TypeAlias = dict[str, tuple[str, ...]]
"""The followers of each leader."""

_ROUNDS: Final = 5
_FAST_US, _TOLERATED_US, _SLOW_US = 1_000, 25_000, 100_000


def _layouts(names: str) -> Iterator[_Layout]:
    others = {name: tuple(other for other in names if other != name) for name in names}
    choices = {name: sorted({others[name], *combinations(others[name], 2)}) for name in names}
    for count in (1, 2, 3):
        for leaders in combinations(names, count):
            for followers in product(*(choices[leader] for leader in leaders)):
                yield dict(zip(leaders, followers, strict=True))


def _report(name: str, followers: tuple[str, ...], slow: str) -> LatencyReport:
    report = LatencyReport(
        *BLANK,
        waits_us=tuple((other, _SLOW_US if name in slow or other in slow else _FAST_US) for other in followers),
        disk_us=_FAST_US // 2,
        late_us=0,
        tolerated_us=_TOLERATED_US,
        cpu_percent=5,
        is_writing=True,
        is_catching_up=False,
    )
    report.sender, report.source = name, 1
    return report


def _blamed(table: Table, layout: _Layout, slow: str) -> set[str]:
    detector = SlowNodeDetector()
    reports = [_report(name, layout.get(name, ()), slow) for name in sorted({*layout}.union(*layout.values()))]
    for now in range(_ROUNDS):
        for report in reports:
            detector.on_report(report, now)
        detector.tick(table, now)
    return set(detector.slow_names(_ROUNDS))


@pytest.mark.parametrize(
    ("names", "slow"), slow_after(1, [("abc", "a"), ("abcd", "a"), ("abcde", "a"), ("abcde", "ab")])
)
def test_only_slow_nodes_are_blamed(names: str, slow: str) -> None:
    rows = [NodeRow(name, 1, b"", name, "", 1, ALIVE, name, (), 1, stores_replicas=True) for name in names]
    table = Table(b"", 1, (), tuple(rows), (), level=FEATURE_LEVEL)
    for layout in _layouts(names):
        blamed = _blamed(table, layout, slow)
        assert blamed <= {*slow}, f"a healthy node is among {sorted(blamed)}, with the followers {layout}"
        # A node that only the slow one waits for looks just as slow, so it does not serve for a comparison.
        measured = {name for leader, followers in layout.items() if leader != slow for name in followers}
        if len(slow) == 1 and measured >= {slow, *layout.get(slow, ())}:
            assert blamed, f"the slow node is not found, with the followers {layout}"
