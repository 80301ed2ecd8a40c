"""The timeouts of the meta group grow while the disk is slow."""

import pytest

from gimmal.cluster.meta.autopilot import Autopilot, AutopilotParameters
from gimmal.cluster.raft import RaftParameters, Role
from gimmal.cluster.raft.parameters import LASTS_S, RECOVERED_AFTER_S, Grace
from tests.harness.raft.raft_group import Group
from tests.unit.cluster.meta.test_autopilot import SILENCE, SimulatedFencing


def after_a_sync_of(seconds: float) -> Grace:
    grace = Grace()
    grace.on_written(seconds, 0.0)
    return grace


@pytest.mark.parametrize(("took_s", "grace_s"), [(0.1, 0.0), (1.0, 4.0), (3600.0, 20.0)])
def test_the_grace_follows_slow_writes_up_to_a_limit(took_s: float, grace_s: float) -> None:
    assert after_a_sync_of(took_s).seconds == grace_s


@pytest.mark.parametrize("later_s", [0.0, 0.1, 60.0], ids=["no write", "a fast write", "a full disk"])
def test_a_write_in_progress_gives_grace_only_while_it_is_slow(later_s: float) -> None:
    grace = Grace()
    grace.on_writing(1.0)
    assert grace.seconds == after_a_sync_of(1.0).seconds
    grace.on_writing(later_s)
    assert grace.seconds == 0.0


@pytest.mark.parametrize(("next_s", "grace_s"), [(0.001, 0.0), (1.0, 4.0)], ids=["recovered", "slow again"])
def test_the_grace_ends_soon_after_the_disk_has_recovered(next_s: float, grace_s: float) -> None:
    grace = after_a_sync_of(1.0)
    grace.on_written(0.001, 0.5)
    grace.tick(1.0)
    assert grace.seconds == 4.0
    grace.on_written(next_s, 2.0)
    grace.tick(0.5 + RECOVERED_AFTER_S)
    assert grace.seconds == grace_s


def test_a_write_without_a_sync_can_begin_a_grace_but_not_shorten_it() -> None:
    grace = Grace()
    grace.on_written(1.0, 0.0, is_sync=False)
    grace.on_written(0.0, 0.5, is_sync=False)
    grace.tick(LASTS_S)
    assert grace.seconds == 4.0


def test_the_grace_ends_when_writes_are_much_faster() -> None:
    grace = after_a_sync_of(1.0)
    grace.on_written(0.3, LASTS_S)
    grace.tick(LASTS_S)
    assert grace.seconds == 4.0
    grace.tick(LASTS_S + 4.0)
    assert grace.seconds == 0.0


@pytest.mark.parametrize(("silent", "other", "role"), [("n1", "n2", Role.FOLLOWER), ("n2", "n1", Role.LEADER)])
def test_a_voter_waits_for_the_sync_of_another_one(silent: str, other: str, role: Role) -> None:
    group = Group(["n1", "n2"], parameters=RaftParameters(grace=after_a_sync_of(1.0)))
    group.elect("n1")
    group.crash(silent)
    group.run(4.0)
    assert group[other].role is role
    group.run(2.0)
    assert group[other].role is not role


def test_a_node_is_not_fenced_while_it_may_wait_for_its_disk() -> None:
    fencing = SimulatedFencing()
    fencing.autopilot = Autopilot(AutopilotParameters(grace=after_a_sync_of(1.0)))
    fencing.autopilot.start(fencing.now)
    fencing.wait(5, alive="bc")
    assert fencing.wait(SILENCE + 3.5, alive="c") == []
    assert fencing.wait(1, alive="c") == ["fence b"]
