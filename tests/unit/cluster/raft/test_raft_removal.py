"""The removal of a Raft leader: it steps down when its removal has committed, and a voter succeeds it at once."""

import pytest

from gimmal.cluster.raft import Configuration, RaftParameters
from gimmal.wire.peer_messages import RAFT_BLANK, AppendEntries
from tests.harness.raft.raft_group import Group


def test_a_leader_that_is_removed_steps_down_when_that_is_committed() -> None:
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    group["n1"].propose_configuration(Configuration(("n2", "n3"), ()), group.now)
    group.finish("n1")
    assert group.leaders == ["n1"]
    group.settle()
    assert group.leaders == []
    assert [voter.live.commit_index for voter in group.voters.values()] == [3, 3, 3]
    group.run(3.0)
    assert group.leaders == ["n2"]
    assert group["n1"].term == 2, "a removed member starts no election"


def removed_leader(voters: int) -> Group:
    """A group whose leader n1 has appended its removal and sent it to the others."""
    group = Group([f"n{number}" for number in range(1, voters + 1)])
    group.elect("n1")
    assert group["n1"].propose_configuration(Configuration(group["n1"].configuration.voters[1:], ()), group.now)
    group.finish("n1")
    group.deliver()
    return group


@pytest.mark.parametrize("voters", [2, 3, 4, 6])
def test_the_first_voter_succeeds_a_removed_leader_at_once(voters: int) -> None:
    group = removed_leader(voters)
    group.run(0.02)
    assert group.leaders == ["n2"]
    assert group["n2"].term == 3, "one election"


def test_the_next_voter_succeeds_a_removed_leader_if_the_first_one_has_failed() -> None:
    group = removed_leader(4)
    group.run(0.01, lambda packet: "n2" not in packet[:2])
    assert group.leaders == []
    group.run(RaftParameters().heartbeat_s + 0.02, lambda packet: "n2" not in packet[:2])
    assert group.leaders == ["n3"]


def test_a_voter_that_does_not_know_of_the_commit_votes_for_the_successor() -> None:
    group = removed_leader(4)
    to_others = [packet for packet in group.deliver() if packet[0].target == "n1"]
    assert len(to_others) == 3
    group.run(0.02, lambda packet: packet.source != "n1" or packet.target == "n2")
    assert [group[name].commit_index for name in ("n3", "n4")] == [4, 4], "by the new leader"
    assert group.leaders == ["n2"]


def test_a_follower_that_lacks_the_entry_with_the_leader_as_a_voter_does_not_stand() -> None:
    raft = Group(["a", "b", "c"])["a"]
    raft.receive(AppendEntries(*RAFT_BLANK, "d", "a", 2, 1, 1, 1, 1, ()), 1.0)
    assert raft.leader == "d"
    assert raft.next_deadline() >= 1.0 + RaftParameters().election_timeout_s
