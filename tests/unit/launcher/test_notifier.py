"""When a node tells systemd that its start is complete."""

import pytest

from gimmal.admin.readiness import why_not_in_sync
from gimmal.launcher.notifier import PATIENCE_S, Startup
from tests.unit.cli.test_health import FACTS
from tests.unit.cli.test_outage import Nodes

NAMES = ("n1", "n2", "n3")
IN_SYNC: dict[str, int | str] = {**FACTS, "replicas_out_of_sync": 0, "slow": ""}


def start(nodes: Nodes, name: str) -> float:
    """Start a node as `systemctl start` does, and return how many seconds that took."""
    nodes.do(f"start {name} expect 3 join n1 n2 n3")
    startup = Startup()
    for step in range(120):
        if "READY=1" in startup.notification(nodes.status(name), step / 4):
            return step / 4
        nodes.do("run 0.25")
    pytest.fail(f"the start of {name} hangs: {nodes.status(name)}")


@pytest.mark.slow
def test_a_loop_starts_and_restarts_a_cluster() -> None:
    nodes = Nodes()
    nodes.do("replicas 3")
    for name in NAMES:
        start(nodes, name)
    for name in NAMES:
        nodes.do(f"kill {name}")
        assert start(nodes, name) < PATIENCE_S
        assert not why_not_in_sync(nodes.status(name))
    nodes.do(*(f"kill {name}" for name in NAMES))
    for name in NAMES:
        start(nodes, name)


@pytest.mark.parametrize(
    ("facts", "fields"),
    [
        ({"state": "loading", "has_meta_leader": 0}, ["EXTEND_TIMEOUT_USEC"]),
        ({"replicas_out_of_sync": 1}, ["EXTEND_TIMEOUT_USEC"]),
        ({"state": "joining", "why": "refused\nREADY=1"}, []),
        ({"replicas_out_of_sync": 1, "slow": "its disk"}, ["READY"]),
        ({"state": "joining", "has_meta_leader": 0, "link_problem": "another key"}, []),
        ({"partitions_under_replicated": 1, "link_problem": "another key"}, ["READY"]),
        ({"state": "joining", "has_meta_leader": 0}, ["READY"]),
    ],
)
def test_only_the_wait_for_others_ends_with_time(facts: dict[str, int | str], fields: list[str]) -> None:
    startup = Startup()
    startup.notification(IN_SYNC | facts, 0.0)
    assert not startup.is_complete
    lines = startup.notification(IN_SYNC | facts, 3600.0).splitlines()
    assert [line.partition("=")[0] for line in lines] == ["STATUS", *fields]


def test_the_time_of_catching_up_is_no_wait_for_others() -> None:
    startup = Startup()
    startup.notification(IN_SYNC | {"state": "joining", "has_meta_leader": 0}, 0.0)
    startup.notification(IN_SYNC | {"replicas_out_of_sync": 1}, 1.0)
    assert "READY=1" not in startup.notification(IN_SYNC | {"voters_lacking": 1}, 3600.0)
    assert "READY=1" in startup.notification(IN_SYNC, 3600.1)
    assert "READY=1" in startup.notification(IN_SYNC | {"state": "fenced"}, 3605.0), "the first may have been lost"
