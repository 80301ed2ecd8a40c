"""Joint consensus (Ongaro's thesis, 4.3): while n1, n2 and n3 become n1, n4 and n5, decisions need both majorities."""

from itertools import combinations

import msgpack
import pytest

from gimmal.cluster.raft import Configuration, is_safe_change, read_configuration
from gimmal.cluster.raft.journal import encode_snapshot
from gimmal.wire.peer_messages import InstallSnapshot
from tests.harness.raft.raft_group import Group

OLD = Configuration(("n1", "n2", "n3"), ("n4", "n5"))
NEW = Configuration(("n1", "n4", "n5"), ())
JOINT = OLD.towards(NEW)
PAIRS = list(combinations(OLD.members, 2))


def joint_group() -> Group:
    """Return a group whose logs all end with the joint configuration. Its leader, n1, has no reply to that yet."""
    group = Group(OLD.voters, OLD.learners)
    group.elect("n1")
    for configuration in (OLD, JOINT):
        group.run(0.5)
        assert group["n1"].propose_configuration(configuration, group.now) is not None
        group.finish("n1")
    group.deliver()
    group.in_flight.clear()
    assert all(group[name].configuration == JOINT for name in OLD.members)
    return group


def has_both_majorities(lost: tuple[str, str]) -> bool:
    return not ({*lost} <= {*OLD.voters} or {*lost} <= {*NEW.voters})


@pytest.mark.parametrize("lost", [pair for pair in PAIRS if "n1" not in pair])
def test_a_leader_commits_confirms_and_stays_only_with_both_majorities(lost: tuple[str, str]) -> None:
    group = joint_group()
    leader = group["n1"]
    index, last_round = leader.last_index, leader.round
    for name in lost:
        group.crash(name)
    group.run(5.0)
    outcomes = {leader.commit_index >= index, leader.confirmed_round > last_round, group.leaders == ["n1"]}
    assert outcomes == {has_both_majorities(lost)}
    assert leader.configuration == (NEW if has_both_majorities(lost) else JOINT)


@pytest.mark.parametrize("lost", PAIRS)
def test_an_election_after_a_restart_needs_both_majorities(lost: tuple[str, str]) -> None:
    group = joint_group()
    term = group["n1"].term
    left = [name for name in OLD.members if name not in lost]
    for name in OLD.members:
        group.crash(name)
    for name in left:
        group.start(name)
    group.run(10.0)
    assert any(group[name].term > term for name in left) == has_both_majorities(lost)


def test_a_successor_that_is_only_an_old_voter_completes_the_change_and_steps_down() -> None:
    group = joint_group()
    group.crash("n1")
    group.now += 2 * group.parameters.election_timeout_s
    group["n2"].campaign(group.now)
    group.finish("n2")
    group.settle()
    assert group["n4"].vote == "n2"
    group.run(5.0)
    (leader,) = group.leaders
    assert leader in NEW.voters
    assert group[leader].configuration == NEW


def test_no_snapshot_has_a_joint_configuration() -> None:
    group = joint_group()
    index = group["n1"].last_index
    group.run(0.5)
    group["n1"].compact(index, ())
    assert group["n1"].log.snapshot.index < index
    group["n1"].compact(index + 1, ())
    assert group["n1"].log.snapshot.configuration == NEW


def test_a_joint_configuration_lies_only_between_its_own_sets_of_voters() -> None:
    other = Configuration(("n1", "n2"), ())
    assert is_safe_change(OLD, JOINT)
    assert is_safe_change(JOINT, NEW)
    assert not is_safe_change(other, JOINT)
    assert not is_safe_change(JOINT, Configuration(JOINT.voters, ()))


def test_other_configurations_have_the_short_format() -> None:
    group = Group(OLD.voters, OLD.learners)
    group.elect("n1")
    leader = group["n1"]
    assert msgpack.packb((OLD.voters, ())) in encode_snapshot(leader.log.snapshot)
    leader.propose_configuration(OLD, group.now)
    assert leader.log.entry(leader.last_index).payload == (OLD.voters, OLD.learners)
    group.finish("n1")
    messages = [packet.message for _ in range(6) for packet, _ in group.deliver()]
    assert {one.configuration for one in messages if isinstance(one, InstallSnapshot)} == {(OLD.voters, ())}


@pytest.mark.parametrize(
    ("adding", "removing"), [("x", ""), ("d", ""), ("aa", ""), ("a", "a"), ("abc", ""), ("", "abc")]
)
def test_a_malformed_joint_configuration_is_refused(adding: str, removing: str) -> None:
    with pytest.raises(ValueError, match="joint"):
        read_configuration((("a", "b", "c"), ("d",), tuple(adding), tuple(removing)))
