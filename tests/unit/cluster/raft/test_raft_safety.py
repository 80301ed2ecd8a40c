"""Schedules that break Raft without one of its safety rules.

Every schedule runs twice: with the rule, and with the rule removed. Without it, two voters commit different entries
at one index, or an isolated voter keeps the group from working.
"""

from collections.abc import Sequence

import pytest

from gimmal.cluster.raft import Committed, Configuration, Entry, Event, Raft, RaftParameters, SteppedDown
from gimmal.wire.peer_messages import AppendEntries
from tests.harness.raft.raft_group import Group, Packet, Voter

ONE_BY_ONE = RaftParameters(entries_per_append_max=1)


class Witness(Group):
    """A group that records which entry each voter commits."""

    def __init__(self, voters: Sequence[str], joining: Sequence[str] = ()) -> None:
        self.committed: dict[str, dict[int, Entry]] = {}
        super().__init__(voters, joining, ONE_BY_ONE)

    def note(self, voter: Voter, events: list[Event]) -> None:
        super().note(voter, events)
        for event in events:
            if isinstance(event, Committed):
                self.committed.setdefault(voter.name, {})[event.index] = event.entry

    def elect_with(self, name: str, *electors: str) -> None:
        """Elect a voter by the votes of these voters; deliver nothing else, and no append of the leader."""

        def is_vote(packet: Packet) -> bool:
            is_between = {packet.source, packet.target} <= {name, *electors}
            return is_between and not isinstance(packet.message, AppendEntries)

        self.in_flight.clear()
        self.now += 2 * self.parameters.election_timeout_s
        for _ in range(2):  # the first append may only probe the follower's log
            self.note(self.voters[name], self[name].campaign(self.now))
            self.finish(name)
            for _ in range(4):
                self.deliver(is_vote)
        assert name in self.leaders
        self.now += self.parameters.heartbeat_s
        self.tick(name)

    def decided(self, index: int) -> set[Entry]:
        return {entries[index] for entries in self.committed.values() if index in entries}


def an_old_entry_on_a_majority() -> Witness:
    """Figure 8 of the Raft paper."""
    group = Witness(["n1", "n2", "n3", "n4", "n5"])
    group.elect_with("n1", "n2", "n3")
    group.deliver(lambda packet: packet.target == "n2")  # entry 2, of term 2, is on n1 and n2
    group.crash("n1")
    group.elect_with("n5", "n3", "n4")  # n3 lacks it, and has an entry 2 of term 3
    group.crash("n5")
    group.start("n1")
    group.elect_with("n1", "n2", "n3")
    for _ in range(4):  # entry 2 reaches n3, and is on three of five voters; the entry of n1's new term is on n1 only
        group.deliver(lambda packet: not any(entry[0] == 4 for entry in getattr(packet.message, "entries", ())))
    group.crash("n1")
    group.start("n5")
    group.elect_with("n5", "n2", "n3", "n4")  # has the newest term of the remaining voters
    group.settle()
    return group


def test_an_entry_of_an_older_term_does_not_commit_by_its_replica_count() -> None:
    assert [entry.term for entry in an_old_entry_on_a_majority().decided(2)] == [3]


def two_concurrent_configuration_changes() -> tuple[Witness, bool]:
    """Ongaro's correction of 2015: add n5 to four voters, and under another leader, remove n1."""
    group = Witness(["n1", "n2", "n3", "n4"], ["n5"])
    group.elect("n1")
    group.run(0.3)
    everybody = Configuration(("n1", "n2", "n3", "n4", "n5"), ())
    assert group["n1"].propose_configuration(everybody, group.now) == 3  # it stays on n1
    group.finish("n1")
    group.crash("n1")
    group.elect_with("n2", "n3", "n4")
    is_proposed = group["n2"].propose_configuration(Configuration(("n2", "n3", "n4"), ()), group.now) is not None
    group.finish("n2")
    for _ in range(6):
        group.deliver(lambda packet: {packet.source, packet.target} == {"n2", "n3"})
    group.crash("n2")
    group.crash("n3")
    group.start("n1")
    group.elect_with("n1", "n4", "n5")
    group.settle()
    return group, is_proposed


def test_configurations_change_only_after_a_commit_in_the_leaders_term(monkeypatch: pytest.MonkeyPatch) -> None:
    group, is_proposed = two_concurrent_configuration_changes()
    assert not is_proposed
    assert len(group.decided(3)) == 1
    monkeypatch.setattr(Raft, "_is_current_term_committed", lambda self: True)
    group, is_proposed = two_concurrent_configuration_changes()
    assert is_proposed
    assert len(group.decided(3)) == 2


def terms_with_a_deaf_voter() -> tuple[int, int]:
    """Return the term before and after 30 seconds in which n3 can send but not receive."""
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    group.run(0.3)
    before = group["n1"].term
    group.run(30.0, lambda packet: packet.target != "n3")
    return before, max(group["n1"].term, group["n2"].term)


@pytest.mark.slow
def test_a_voter_that_receives_nothing_deposes_no_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    before, after = terms_with_a_deaf_voter()
    assert after == before
    monkeypatch.setattr(Raft, "_needs_pre_vote", lambda self: False)
    before, after = terms_with_a_deaf_voter()
    assert after == before, "the check for a live leader is enough while the voter is isolated"
    monkeypatch.setattr(Raft, "_has_live_leader", lambda self, now: False)
    before, after = terms_with_a_deaf_voter()
    assert after > before + 10


def test_a_paused_leader_reads_the_waiting_replies_before_it_steps_down() -> None:
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    group.run(1.0)
    group.now = group["n1"].next_deadline()
    group.tick("n1")
    group.deliver()  # the replies wait in the leader's socket
    group.now += 2 * group.parameters.election_timeout_s
    assert group.tick("n1") == []
    group.settle()
    group.run(1.0)
    assert group.leaders == ["n1"]


def test_a_paused_and_isolated_leader_steps_down_after_one_more_heartbeat() -> None:
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    group.run(1.0)
    group.now += 2 * group.parameters.election_timeout_s
    assert group.tick("n1") == []
    group.in_flight.clear()
    group.now = group["n1"].next_deadline()
    assert group.tick("n1") == [SteppedDown(2)]
