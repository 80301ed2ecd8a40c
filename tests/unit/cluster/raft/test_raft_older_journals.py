"""Voters that restart with an older journal: they have forgotten entries, votes and terms."""

import pytest

from gimmal.cluster.raft import Event, FollowerDiverged, FollowerLostEntries, JournalFault
from tests.harness.raft.raft_group import Group
from tests.slow import slow_after
from tests.unit.cluster.raft.test_raft_properties import Walk


def put_back(group: Group, name: str, disk: bytes) -> None:
    group.crash(name)
    group.voters[name].disk = disk
    group.start(name)


def faults_within(group: Group, seconds: float) -> set[Event]:
    """Run the group, and return what its leader reports about followers."""
    events: list[Event] = []
    for _ in range(round(seconds / 0.05)):
        group.now += 0.05
        group.tick(*group.leaders)
        while group.in_flight:
            events += [event for _, caused in group.deliver() for event in caused]
    return {event for event in events if isinstance(event, JournalFault)}


@pytest.mark.parametrize("entries", [1, 200])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_voter_with_an_older_journal_catches_up(entries: int, is_compacted: bool) -> None:
    group = Group("abc")
    copy = group.voters["c"].disk
    group.elect("a")
    for number in range(entries):
        group.propose("a", number)
    assert not faults_within(group, 1)
    assert (group["a"].voters_behind, group["c"].is_caught_up) == ([], True)
    if is_compacted:
        group["a"].compact(group["a"].commit_index, group.voters["a"].state)
    put_back(group, "c", copy)
    assert not group["c"].is_caught_up

    assert faults_within(group, 1) == {FollowerLostEntries("c", group["a"].last_index)}
    assert (group["a"].voters_behind, group["c"].is_caught_up) == ([], True)
    group.crash("b")
    group.propose("a", "with a and c")
    group.run(1)
    assert group.voters["c"].state == (*((number,) for number in range(entries)), ("with a and c",))
    assert group["a"].voters_behind == ["b"]


@pytest.mark.parametrize("entries", [0, 20])
def test_a_follower_keeps_committed_entries_that_the_leader_lacks(entries: int) -> None:
    group = Group("abc")
    group.elect("b")
    copy = group.voters["a"].disk
    group.crash("c")
    for number in range(5):
        group.propose("b", "committed", number)
    group.run(0.5)
    state, committed = group.voters["b"].state, group["b"].commit_index
    put_back(group, "a", copy)
    group.start("c")
    group.run(3, lambda packet: "b" not in (packet.source, packet.target))
    (leader,) = group.leaders
    for number in range(entries):
        group.propose(leader, "later", number)

    assert faults_within(group, 2) == {FollowerDiverged("b", committed)}
    assert (group.voters["b"].state, group["b"].is_caught_up) == (state, False)
    assert (group[leader].match_index("b"), group[leader].voters_behind) == (0, ["b"])


def with_two_leaders_of_a_term(*, elections: int, entries: int = 3) -> Group:
    """Return a group in which b has committed entries, and a and c have used its term again without it."""
    group = Group("abc")
    copy = group.voters["a"].disk
    group.crash("c")
    group.elect("b")
    for number in range(entries):
        group.propose("b", "first", number)
    group.run(0.5)
    put_back(group, "a", copy)
    group.start("c")
    group.run(3, lambda packet: "b" not in (packet.source, packet.target))
    (leader,) = group.leaders
    assert group[leader].term == group["b"].term
    for number in range(5):
        group.propose(leader, "second", number)
    group.run(0.5, lambda packet: "b" not in (packet.source, packet.target))
    for _ in range(elections):
        group.crash(leader)
        group.start(leader)
        group.run(3, lambda packet: "b" not in (packet.source, packet.target))
    return group


@pytest.mark.parametrize("elections", [0, 1])
def test_a_restarted_follower_replaces_the_entries_of_another_leader_of_the_same_term(elections: int) -> None:
    group = with_two_leaders_of_a_term(elections=elections)
    group.crash("b")
    group.start("b")
    group.run(1)
    assert group.voters["b"].state == group.voters["a"].state == tuple(("second", number) for number in range(5))


@pytest.mark.parametrize("elections", [0, 1])
def test_a_follower_keeps_the_committed_entries_of_another_leader_of_the_same_term(elections: int) -> None:
    group = with_two_leaders_of_a_term(elections=elections)
    state, committed = group.voters["b"].state, group["b"].commit_index
    assert faults_within(group, 2) == {FollowerDiverged("b", committed)}
    assert group.voters["b"].state == state


def compact(group: Group, *names: str) -> None:
    """Compact the logs, and restart the members, which then have no entries before their snapshots."""
    for name in names:
        group[name].compact(group[name].commit_index, group.voters[name].state)
    group.run(3, lambda packet: "b" not in (packet.source, packet.target))
    for name in names:
        group.crash(name)
        group.start(name)
    group.run(3, lambda packet: "b" not in (packet.source, packet.target))


@pytest.mark.parametrize("entries", [3, 5, 8])
def test_a_snapshot_replaces_the_entries_of_another_leader_of_the_same_term(entries: int) -> None:
    group = with_two_leaders_of_a_term(elections=0, entries=entries)
    compact(group, "a", "c")
    group.crash("b")
    group.start("b")
    group.run(1)
    assert group.voters["b"].state == group.voters["a"].state == tuple(("second", number) for number in range(5))


@pytest.mark.parametrize("entries", [3, 5, 8])
@pytest.mark.parametrize("compacted", ["ac", "b", "abc"])
def test_compacted_entries_of_another_leader_of_the_same_term_are_detected(compacted: str, entries: int) -> None:
    group = with_two_leaders_of_a_term(elections=0, entries=entries)
    state, committed = group.voters["b"].state, group["b"].commit_index
    compact(group, *compacted)
    assert faults_within(group, 2) == {FollowerDiverged("b", committed)}
    assert group.voters["b"].state == state


class ForgetfulWalk(Walk):
    """A walk in which voters restart with any earlier journal. The properties of Raft do not hold then."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.crash_rate = 2.0
        self.copies = {name: [voter.disk] for name, voter in self.group.voters.items()}

    def restart(self) -> None:
        for name, voter in self.group.voters.items():
            self.copies[name].append(voter.disk)
            if not voter.raft:
                put_back(self.group, name, self.rng.choice(self.copies[name]))

    def note(self, name: str, events: list[Event]) -> None:
        pass

    def check_logs(self) -> None:
        pass

    def heal(self) -> None:
        self.restart()
        self.group.run(3)  # fails if messages cause each other without end


@pytest.mark.parametrize("seed", slow_after(8, range(200)))
def test_older_journals_stop_no_member(seed: int) -> None:
    ForgetfulWalk(seed).run()
