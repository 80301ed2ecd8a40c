"""The timing of replication fits that of the meta group. Neither package may import the other to assert that."""

from gimmal.cluster.lease import LEASE_S
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.raft.parameters import RaftParameters
from gimmal.replication import parameters

AUTOPILOT = AutopilotParameters()


def test_a_follower_that_hangs_leaves_the_isr_before_it_is_fenced() -> None:
    assert AUTOPILOT.fence_after_s > parameters.SLOW_AFTER_MAX_S + parameters.CHECK_ISR_EVERY_S


def test_a_leader_gives_up_no_partition_before_a_failed_follower_can_be_fenced() -> None:
    assert AUTOPILOT.fence_after_s <= parameters.SILENT_AFTER_S


def test_a_leader_that_reaches_nobody_loses_its_lease_before_it_would_give_up_a_partition() -> None:
    assert LEASE_S < parameters.SILENT_AFTER_S


def test_a_catch_up_outlasts_a_short_fence_even_if_the_meta_group_elects_a_leader_meanwhile() -> None:
    longest_election_s = 2 * RaftParameters().election_timeout_s
    assert longest_election_s + AUTOPILOT.steady_for_s < parameters.FENCED_CATCH_UP_KEPT_S


def test_no_log_is_kept_for_a_fenced_follower_whose_replicas_are_replaced_as_lost() -> None:
    assert AUTOPILOT.lost_after_s > parameters.FENCED_CATCH_UP_KEPT_S
