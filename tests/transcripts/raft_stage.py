"""The stage of Raft: voters, their disks, and a network that the script controls.

    cluster n1 n2 n3 and n4     n1 to n3 are voters, and n4 is not a member; election timeouts rise from n1 on
    time 0.8                    let seconds pass, in which messages stay in flight
    run 2                       let seconds pass, in which messages arrive at once
    deliver [n1->n2]            deliver the messages in flight, on all links or on one
    settle                      deliver until nothing is in flight
    watch n1->n2                show the messages of this link during `run` and `settle` too
    lose [n1->n2]               lose the messages in flight
    cut n1->n2 | cut n1         lose all messages of a link from now on | all from and to a node
    heal                        repair all links
    campaign n1                 the election timeout of n1 expires now
    propose n1 x                ask n1 to append the command x
    configure n1 n1 n2 [learners n3]     ask n1 to make these the voters, and those the learners
    compact n1                  n1 replaces the entries that it has applied by a snapshot
    stall n1                    the disk of n1 completes no more writes, so n1 sends nothing
    crash n1 | start n1         stop n1, which loses the writes since a stall | restart it
    state | log n1              show every node | one log

The state machine is the list of the commands. A line "n2: follower ..." is printed when something in it has changed.
"""

from collections.abc import Callable, Iterator

from gimmal.cluster.raft import (
    COMMAND,
    CONFIGURATION,
    BecameLeader,
    Committed,
    Configuration,
    Entry,
    Event,
    FollowerDiverged,
    FollowerLostEntries,
    Installed,
    RaftParameters,
    SecondLeader,
    SteppedDown,
    read_configuration,
)
from gimmal.wire.peer_messages import AppendEntries, AppendReply, InstallSnapshot, RaftMessage, Vote, VoteRequest
from tests.harness.raft.raft_group import Group, Packet


class Stage:
    """Performs the commands above on one `Group`."""

    def __init__(self) -> None:
        self.group = Group(())
        self.shown: dict[str, str] = {}
        self.cuts: list[tuple[str, str]] = []
        self.watched: list[str] = []
        self.commands: dict[str, Callable[..., Iterator[str]]] = {
            "cluster": self.cluster,
            "time": self.time,
            "run": self.run,
            "deliver": self.deliver,
            "settle": self.settle,
            "watch": self.watch,
            "lose": self.lose,
            "cut": self.cut,
            "heal": self.heal,
            "campaign": self.campaign,
            "propose": self.propose,
            "configure": self.configure,
            "compact": self.compact,
            "stall": self.stall,
            "crash": self.crash,
            "start": self.start,
            "state": self.state,
            "log": self.log,
        }

    def perform(self, command: str, arguments: list[str]) -> Iterator[str]:
        if command not in self.commands:
            raise ValueError(f"{command}: no such command")
        return self.commands[command](*arguments)

    # -- commands

    def cluster(self, *names: str) -> Iterator[str]:
        place = names.index("and") if "and" in names else len(names)
        self.cuts, self.watched = [], []
        self.group = Group(names[:place], names[place + 1 :], RaftParameters(entries_kept=2))
        yield from self.state()

    def time(self, seconds: str) -> Iterator[str]:
        for name in self.deadlines(float(seconds)):
            yield from self.told(name, self.group.tick(name))

    def run(self, seconds: str) -> Iterator[str]:
        yield from self.settle()
        for name in self.deadlines(float(seconds)):
            yield from self.told(name, self.group.tick(name))
            yield from self.settle()

    def deliver(self, link: str = "") -> Iterator[str]:
        packets = [packet for packet in self.group.in_flight if is_on(link, packet)]
        self.group.in_flight = [packet for packet in self.group.in_flight if not is_on(link, packet)]
        for packet in packets:
            yield from self.delivered(packet)

    def settle(self) -> Iterator[str]:
        while self.group.in_flight:
            packet = self.group.in_flight.pop(0)
            lines = list(self.delivered(packet))
            is_watched = any(is_on(link, packet) for link in self.watched)
            yield from lines if is_watched else map(str.strip, lines[1:])

    def watch(self, *links: str) -> Iterator[str]:
        self.watched = list(links)
        yield from ()

    def lose(self, link: str = "") -> Iterator[str]:
        yield from (described(packet.message) for packet in self.group.in_flight if is_on(link, packet))
        self.group.in_flight = [packet for packet in self.group.in_flight if not is_on(link, packet)]

    def cut(self, link: str) -> Iterator[str]:
        source, _, target = link.partition("->")
        self.cuts += [(source, target)] if target else [(source, ""), ("", source)]
        yield from ()

    def heal(self) -> Iterator[str]:
        self.cuts.clear()
        yield from ()

    def campaign(self, name: str) -> Iterator[str]:
        self.group.note(self.group.voters[name], self.group[name].campaign(self.group.now))
        yield from self.told(name, self.group.finish(name))

    def propose(self, name: str, *command: str) -> Iterator[str]:
        index = self.group[name].propose(command, self.group.now)
        yield f"{name}: does not lead" if index is None else f"{name}: appends {index}"
        yield from self.told(name, self.group.finish(name))

    def configure(self, name: str, *members: str) -> Iterator[str]:
        place = members.index("learners") if "learners" in members else len(members)
        configuration = Configuration(members[:place], members[place + 1 :])
        index = self.group[name].propose_configuration(configuration, self.group.now)
        yield f"{name}: refuses the change" if index is None else f"{name}: appends {index}"
        yield from self.told(name, self.group.finish(name))

    def compact(self, name: str) -> Iterator[str]:
        voter = self.group.voters[name]
        self.group[name].compact(voter.applied_index, voter.state)
        log = self.group[name].log
        yield f"{name}: snapshot of {log.snapshot.index}, entries {log.base_index + 1} to {log.last_index}"
        yield from self.told(name, self.group.finish(name))

    def stall(self, name: str) -> Iterator[str]:
        self.group.voters[name].is_stalled = True
        yield from ()

    def crash(self, name: str) -> Iterator[str]:
        self.group.crash(name)
        yield from ()

    def start(self, name: str) -> Iterator[str]:
        self.group.start(name)
        yield self.line_of(name)

    def state(self) -> Iterator[str]:
        for name in self.group.voters:
            yield self.line_of(name)

    def log(self, name: str) -> Iterator[str]:
        log = self.group[name].log
        if log.snapshot.index:
            yield f"up to {log.snapshot.index} (term {log.snapshot.term}): {members_of(log.snapshot.configuration)}"
        for index in range(log.base_index + 1, log.last_index + 1):
            committed = ", committed" if index <= self.group[name].commit_index else ""
            yield f"{index} (term {log.term_at(index)}): {content_of(log.entry(index))}{committed}"

    # -- what they need

    def deadlines(self, seconds: float) -> Iterator[str]:
        """Let time pass; yield each node whose deadline has come, at that time."""
        end = self.group.now + seconds
        while True:
            due = [(voter.raft.next_deadline(), name) for name, voter in self.group.voters.items() if voter.raft]
            at, name = min(due, default=(end, ""))
            if at >= end:
                self.group.now = end
                return
            self.group.now = max(self.group.now, at)
            yield name

    def delivered(self, packet: Packet) -> Iterator[str]:
        """Deliver a message unless its link is cut. Yield its description and, indented, its effects."""
        if not self.arrives(packet):
            yield f"{described(packet.message)} (lost)"
            return
        yield described(packet.message)
        for line in self.told(packet.target, self.group.turn(packet.target, packet.message)):
            yield "  " + line

    def arrives(self, packet: Packet) -> bool:
        links = ((packet.source, packet.target), (packet.source, ""), ("", packet.target))
        is_up = packet.target in self.group.voters and self.group.voters[packet.target].raft is not None
        return is_up and not any(link in self.cuts for link in links)

    def told(self, name: str, events: list[Event]) -> Iterator[str]:
        """Yield the state of a node if it has changed, and the events of its turn."""
        before = self.shown[name]
        line = self.line_of(name)
        if line != before:
            yield line
        for event in events:
            yield f"{name}: {meaning_of(event)}"

    def line_of(self, name: str) -> str:
        voter = self.group.voters[name]
        if voter.raft is None:
            return f"{name}: down"
        raft = voter.raft
        line = f"{name}: {raft.role}, term {raft.term}"
        line += f", follows {raft.leader}" if raft.leader not in (None, name) else ""
        line += f", voted for {raft.vote}" if raft.vote else ""
        line += " (not saved)" if raft.unsaved() else ""
        self.shown[name] = line
        return line


def is_on(link: str, packet: Packet) -> bool:
    return link in ("", f"{packet.source}->{packet.target}")


def members_of(configuration: Configuration) -> str:
    learners = f", learners {' '.join(configuration.learners)}" if configuration.learners else ""
    return f"voters {' '.join(configuration.voters)}{learners}"


def content_of(entry: Entry) -> str:
    if entry.kind == COMMAND:
        return " ".join(map(str, entry.payload))
    return members_of(read_configuration(entry.payload)) if entry.kind == CONFIGURATION else "no-op"


def meaning_of(event: Event) -> str:
    match event:
        case Committed(index, entry):
            return f"commits {index}: {content_of(entry)}"
        case Installed(snapshot):
            return f"installs the snapshot of {snapshot.index}"
        case BecameLeader(term):
            return f"leads term {term}"
        case SteppedDown(term):
            return f"steps down as the leader of term {term}"
        case FollowerLostEntries(voter, acknowledged):
            return f"finds that {voter} has lost entry {acknowledged}"
        case SecondLeader(voter, term):
            return f"{voter} is a second leader of term {term}"
        case FollowerDiverged(voter, committed):
            return f"lacks entry {committed}, which {voter} has committed"


def described(message: RaftMessage) -> str:
    return f"{message.voter} -> {message.target} {type(message).__name__}: {fields_of(message)}"


def fields_of(message: RaftMessage) -> str:
    match message:
        case VoteRequest(is_pre_vote=is_pre_vote, term=term, last_index=index, last_term=last_term):
            kind = "pre-vote" if is_pre_vote else "vote"
            return f"term {term}, {kind}, last entry {index} (term {last_term})"
        case Vote(is_pre_vote=is_pre_vote, is_granted=True, term=term):
            return f"term {term}, pre-vote granted" if is_pre_vote else f"term {term}, vote granted"
        case Vote(term=term):
            return f"term {term}, refused"
        case AppendEntries(term=term, prev_index=prev_index, prev_term=prev_term, entries=entries, commit=commit):
            contents = [f"{index} {content_of(Entry(*entry))}" for index, entry in enumerate(entries, prev_index + 1)]
            what = "; ".join(contents) or "no entries"
            return f"term {term}, after {prev_index} (term {prev_term}): {what}; commit {commit}"
        case AppendReply(term=term, is_accepted=True, index=index):
            return f"term {term}, ok, the logs match up to {index}"
        case AppendReply(term=term, index=0):
            return f"term {term}, refused"
        case AppendReply(term=term, index=index, index_term=index_term):
            return f"term {term}, refused, the logs may match up to {index} (term {index_term})"
        case InstallSnapshot(term=term, index=index, index_term=index_term):
            return f"term {term}, snapshot of {index} (term {index_term})"
    raise AssertionError(f"no message of Raft: {message}")
