"""Raft voters in one process, each with a simulated disk, and a simulated network.

Messages are encoded and decoded. A restarted voter reads its journal.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gimmal.cluster.raft import (
    COMMAND,
    EMPTY,
    Committed,
    Configuration,
    Event,
    Identity,
    Installed,
    Raft,
    RaftParameters,
    Role,
    Snapshot,
    Stored,
    read_journal,
    rewritten,
    save_of,
)
from gimmal.wire.codec import decode, encode
from gimmal.wire.peer_messages import RaftMessage

CLUSTER = b"a group of tests"


class ConstantRandom(random.Random):
    """A random number generator with a constant result, so that the order of election timeouts is known."""

    def __init__(self, value: float) -> None:
        super().__init__(0)
        self.value = value

    def random(self) -> float:
        return self.value


class Packet(NamedTuple):
    """A message in flight."""

    source: str
    target: str
    message: RaftMessage


@dataclass
class Voter:
    """A process and its disk. `raft` is None while it is stopped. `state` has the applied commands."""

    name: str
    rng: random.Random
    disk: bytes = b""
    raft: Raft | None = None
    is_stalled: bool = False
    applied_index: int = 0
    state: tuple[Any, ...] = ()
    events: list[Event] = field(default_factory=list)

    @property
    def live(self) -> Raft:
        assert self.raft is not None, f"{self.name} is stopped"
        return self.raft


class Group:
    """Voters that start from the same snapshot; those in `joining` start empty."""

    def __init__(
        self,
        voters: Iterable[str],
        joining: Iterable[str] = (),
        parameters: RaftParameters | None = None,
        rng_of: Callable[[int], random.Random] = lambda number: ConstantRandom(number / 10),
    ) -> None:
        initial = tuple(voters)
        self.parameters = parameters or RaftParameters()
        self.now = 0.0
        self.in_flight: list[Packet] = []
        self.voters: dict[str, Voter] = {}
        origin = Snapshot(1, 1, Configuration(initial, ()), ())
        for number, name in enumerate((*initial, *joining), 1):
            snapshot, term = (origin, 1) if name in initial else (EMPTY, 0)
            disk = rewritten(Identity(CLUSTER, name), Stored(term, None, snapshot)).data
            self.voters[name] = Voter(name, rng_of(number), disk)
            self.start(name)

    def __getitem__(self, name: str) -> Raft:
        return self.voters[name].live

    @property
    def leaders(self) -> list[str]:
        return [name for name, voter in self.voters.items() if voter.raft and voter.raft.role is Role.LEADER]

    # -- processes

    def start(self, name: str) -> None:
        voter = self.voters[name]
        journal = read_journal(voter.disk)
        voter.disk = voter.disk[: journal.length]
        voter.raft = Raft(name, journal.stored, self.parameters, voter.rng, self.now)
        voter.state = journal.stored.snapshot.state
        voter.applied_index = journal.stored.snapshot.index
        voter.is_stalled = False

    def crash(self, name: str) -> None:
        self.voters[name].raft = None
        self.voters[name].events.clear()

    def turn(self, name: str, *messages: RaftMessage) -> list[Event]:
        """Run a turn of a voter with received messages and no expired timer."""
        voter = self.voters[name]
        for message in messages:
            self.note(voter, voter.live.receive(message, self.now))
        return self.finish(name)

    def tick(self, name: str) -> list[Event]:
        """Run a turn of a voter without messages."""
        voter = self.voters[name]
        self.note(voter, voter.live.tick(self.now))
        return self.finish(name)

    def finish(self, name: str) -> list[Event]:
        """End a turn: write the journal, then send messages. A stalled disk delays both."""
        voter = self.voters[name]
        if not voter.is_stalled:
            self.save(voter)
            self.note(voter, voter.live.on_saved(self.now))
        for target, message in voter.live.drain():
            decoded = decode(encode(message))
            assert isinstance(decoded, RaftMessage)
            assert (decoded.voter, decoded.target) == (name, target)
            self.in_flight.append(Packet(name, target, decoded))
        events, voter.events = voter.events, []
        return events

    def save(self, voter: Voter, torn: Callable[[bytes], bytes] = lambda data: data) -> None:
        """Write unsaved entries to the disk. `torn` returns the part of an append that is written."""
        unsaved = voter.live.unsaved()
        if unsaved is not None:
            save = save_of(Identity(CLUSTER, voter.name), unsaved, len(voter.disk))
            voter.disk = save.data if save.replaces else voter.disk + torn(save.data + save.confirmation)

    def note(self, voter: Voter, events: list[Event]) -> None:
        """Apply committed entries and installed snapshots."""
        for event in events:
            if isinstance(event, Committed):
                assert event.index == voter.applied_index + 1, f"{event} after {voter.applied_index}"
                voter.applied_index = event.index
                if event.entry.kind == COMMAND:
                    voter.state = (*voter.state, event.entry.payload)
            elif isinstance(event, Installed):
                assert event.snapshot.index > voter.applied_index
                voter.applied_index, voter.state = event.snapshot.index, event.snapshot.state
        voter.events += events

    # -- shorthands

    def deliver(self, may_pass: Callable[[Packet], bool] = lambda packet: True) -> list[tuple[Packet, list[Event]]]:
        """Deliver the messages in flight. Drop those that `may_pass` refuses, and those to stopped voters."""
        packets, self.in_flight = self.in_flight, []
        return [
            (packet, self.turn(packet.target, packet.message))
            for packet in packets
            if may_pass(packet) and packet.target in self.voters and self.voters[packet.target].raft
        ]

    def settle(self, may_pass: Callable[[Packet], bool] = lambda packet: True) -> None:
        """Deliver messages until none is in flight."""
        for _ in range(1_000):
            if not self.in_flight:
                return
            self.deliver(may_pass)
        raise AssertionError("messages are still in flight after 1,000 rounds")

    def run(self, seconds: float, may_pass: Callable[[Packet], bool] = lambda packet: True) -> None:
        """Advance the time in steps of 10 ms. Messages arrive within their step."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 0.01)
            for name, voter in self.voters.items():
                if voter.raft and voter.raft.next_deadline() <= self.now:
                    self.tick(name)
            self.settle(may_pass)

    def propose(self, name: str, *command: Any) -> int | None:
        index = self[name].propose(command, self.now)
        self.finish(name)
        return index

    def elect(self, name: str) -> None:
        """Let a voter win an election without competition."""
        self.now += 2 * self.parameters.election_timeout_s
        self.note(self.voters[name], self[name].campaign(self.now))
        self.finish(name)
        self.settle()
        assert self.leaders == [name]
