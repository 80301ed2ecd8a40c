"""Lease simulator: four nodes with replicas of a few partitions, three of them voters, in virtual time.

Each node has its own clock. Messages are delayed, lost, or held in a link or a socket's buffer. Processes are paused,
also in the middle of a turn. Voters suspect their leader, the leader suspects nodes, and leaderships are transferred.
`read_checks` checks the reads.
"""

import heapq
from collections.abc import Callable, Iterable
from math import inf
from random import Random
from typing import Any, Final, NamedTuple

from gimmal.node.control import meta_member
from gimmal.replication.controlled_shutdown import LeadershipTransfer, successors
from gimmal.wire.messages import Reply
from gimmal.wire.peer_messages import Heartbeat, HeartbeatReply, PeerMessage, RaftMessage
from tests.changes import Change
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.leases import plan as kinds
from tests.sim.cluster.leases.host import PARTITIONS, Host, Socket
from tests.sim.cluster.leases.plan import NAMES, Plan
from tests.sim.cluster.leases.read_checks import ReadChecks
from tests.sim.replication.trace import Trace, described

FAST_UNFENCING: Final[Change] = (
    meta_member,
    "AutopilotParameters",
    lambda original: lambda **settings: original(**settings, steady_for_s=0.3, settles_after_s=0.3),
)
"""Autopilot parameters that unfence nodes early, so that they soon lead again.

The values must exceed the heartbeat interval, or no node would count as steady.
"""

_FAULTS_AFTER_S: Final = 2.0
_READ_EVERY_S: Final = 0.05
_RELEASE_S: Final = 0.05
"""A link delivers held messages in any order within this time."""
_READS_AT_RELEASE: Final = 8
_NESTED_MAX: Final = 2
_QUIET: Final = ("AppendEntries", "AppendReply", "Append", "AppendAck")


class Cut(NamedTuple):
    """A fault of a link: until when it drops or holds which messages."""

    until: float
    concerns: Callable[[PeerMessage], bool]
    is_lost: bool


def _any(message: PeerMessage) -> bool:
    return True


def _of_raft(message: PeerMessage) -> bool:
    return isinstance(message, RaftMessage)


def _but_of_leases(message: PeerMessage) -> bool:
    return not isinstance(message, Heartbeat | HeartbeatReply)


CONCERNS: Final = {"all": _any, "of-raft": _of_raft, "but-leases": _but_of_leases}


class World:
    """Runs one schedule."""

    def __init__(self, plan: Plan, trace: Trace | None = None) -> None:
        self.plan = plan
        self.rng = Random(f"leases world {plan.seed}")
        self.time = 0.0
        self._trace = trace
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._nested = 0
        self.cuts: dict[tuple[str, str], Cut] = {}
        self._arrives_at: dict[tuple[str, str], float] = {}
        self._timers: dict[str, float] = {}
        self.hosts = [
            Host(name, HostClock(origin_s, 0, rate), plan.seed)
            for name, origin_s, rate in zip(NAMES, plan.origins_s, plan.rates, strict=True)
        ]
        self.keep: Callable[[Host, Host, PeerMessage], None] = lambda *_: None  # receives messages held without end
        self.on_answers: Callable[[Host, bytes, Reply], None] = lambda *_: None
        self.host_by_address = {host.address: host for host in self.hosts}
        self.read_checks = ReadChecks(
            self.hosts, lambda after_s, partition: self.later(after_s, lambda: self._read_old(partition))
        )
        self._faults = {
            kinds.REFUSE: self._refuse,
            kinds.ELECT: self._elect,
            kinds.PAUSE: self._pause,
            kinds.CUT: self._cut_off,
            kinds.CUT_TABLES: self._cut_tables,
            kinds.DEPOSE: self._depose,
            kinds.TRANSFER: self._transfer_leadership,
            kinds.DRIFT: self._drift,
            kinds.STALL: self._stall,
        }

    # -- time ----------------------------------------------------------------------------------------------------

    def later(self, after_s: float, action: Callable[[], None]) -> None:
        """Schedule a call."""
        self._count += 1
        heapq.heappush(self._events, (self.time + after_s, self._count, action))

    def run(self) -> None:
        """Run the schedule."""
        for host in self.hosts:
            self.turn(host, host.on_timer)
        self.later(_FAULTS_AFTER_S, self._fault)
        self.later(_FAULTS_AFTER_S, self._read)
        self.run_until(self.plan.lasts_s)

    def run_until(self, end: float) -> None:
        """Process all events up to a time."""
        while self._events and self._events[0][0] <= end:
            at, _, action = heapq.heappop(self._events)
            self.time = max(self.time, at)
            action()
        self.time = max(self.time, end)

    def note(self, text: str) -> None:
        """Add a line to the trace."""
        if self._trace is not None:
            self._trace.add(self.time, text)

    def turn(self, host: Host, kind: Callable[..., None], *arguments: Any) -> None:
        """Run a turn of a host, unless it is paused."""
        if host.hangs:
            return
        host.time = self.time
        kind(*arguments)
        host.time = self.time
        sent, host.sent = host.sent, []
        for address, message in sent:
            self._send(host, address, message)
        for peer, reply in host.answers:
            self.note(f"{host.name} replies to a client: {reply}")
            if isinstance(reply, Reply):
                self.on_answers(host, peer, reply)
        self.read_checks.on_turn(host)
        if host.from_clients.waiting:
            self.later(0.0, lambda: self.look(host, host.from_clients))
        self._arm(host)

    def _arm(self, host: Host) -> None:
        at = host.wakes_at()
        if at < self._timers.get(host.name, float("inf")):
            self._timers[host.name] = at
            self.later(max(0.0, at - self.time), lambda: self._on_timer(host, at))

    def _on_timer(self, host: Host, at: float) -> None:
        if self._timers.get(host.name) == at:
            del self._timers[host.name]
            host.time = self.time
            if not host.hangs:
                if host.wakes_at() <= self.time + 3e-6:
                    self.turn(host, host.on_timer)
                else:
                    self._arm(host)

    def look(self, host: Host, socket: Socket) -> None:
        """Let a host read a socket, if it has messages."""
        if socket.waiting:
            self.turn(host, host.on_nodes if socket is host.from_nodes else host.on_clients)

    # -- network --------------------------------------------------------------------------------------------------

    def _send(self, sender: Host, address: str, message: PeerMessage) -> None:
        target = self.host_by_address[address]
        link = (sender.name, target.name)
        cut = self.cuts.get(link)
        plan, at = self.plan, self.time
        if cut is not None and cut.until > self.time and cut.concerns(message):
            if cut.is_lost:
                return
            if cut.until == inf:
                self.keep(sender, target, message)
                return
            at = cut.until + self.rng.uniform(0, _RELEASE_S)
        if self.rng.random() < plan.loss:
            return
        is_held = at > self.time
        at += plan.delay_least_s + (self.rng.expovariate(1 / plan.delay_mean_s) if plan.delay_mean_s else 0.0)
        if is_held:
            self.later(at - self.time, lambda: self.arrive(sender, target, message))
            return
        at = self._arrives_at[link] = max(self._arrives_at.get(link, 0.0), at)
        self.later(at - self.time, lambda: self.arrive(sender, target, message))

    def arrive(self, sender: Host, target: Host, message: PeerMessage) -> None:
        if self._trace is not None and type(message).__name__ not in _QUIET:
            self.note(f"{sender.name} -> {target.name}: {described(message)}")
        target.from_nodes.waiting.append(message)
        self.look(target, target.from_nodes)

    # -- faults -------------------------------------------------------------------------------------------------------

    def _read(self) -> None:
        host, partition = self.rng.choice(self.hosts), self.rng.randrange(PARTITIONS)
        if partition in host.core.data.serving.served:
            host.time = self.time
            self.read_checks.read(host, partition)
            self.look(host, host.from_clients)
        self._read_old()
        self.later(_READ_EVERY_S, self._read)

    def _fault(self) -> None:
        weights = self.plan.weights
        kind = self.rng.choices(list(weights), list(weights.values()))[0]
        self.read_checks.counts[kind] += 1
        self._faults[kind]()
        self.later(self.rng.expovariate(1 / self.plan.fault_every_s), self._fault)

    def leader(self) -> Host:
        """Return the meta leader with the highest term, or any host if there is none."""
        leaders = [host for host in self.hosts if host.core.control.meta.is_leader]
        return max(leaders or self.hosts, key=lambda host: host.core.control.meta.group.raft.term)

    def _refuse(self) -> None:
        """Report the failure of a node to the meta leader, preferably of one that leads partitions."""
        leader = self.leader()
        others = [host for host in self.hosts if host is not leader]
        victim = self.rng.choice([host for host in others if host.core.data.leads_any] or others)
        self._report_failure(victim)
        if self.rng.random() < 0.6:
            self._cut(self._links_to(victim), _any, self.rng.uniform(0.9, 1.6), is_lost=self.rng.random() < 0.7)

    def _report_failure(self, victim: Host) -> None:
        leader = self.leader()
        if leader is not victim:
            self.note(f"{leader.name} suspects that {victim.name} has failed")
            self.turn(leader, leader.on_refused, victim.address)

    def _elect(self) -> None:
        """Report the failure of the meta leader to all other nodes."""
        leader = self.leader()
        self.note(f"the other nodes suspect that {leader.name} has failed")
        for host in self.hosts:
            if host is not leader:
                self.turn(host, host.on_refused, leader.address)

    def _pause(self) -> None:
        host = self.rng.choice(self.hosts)
        for_s, is_suspended = self.rng.uniform(0.2, 2.2), self.rng.random() < 0.5
        if not host.hangs:
            self.note(f"{host.name} is {'suspended' if is_suspended else 'paused'} for {for_s:.3f} s")
            host.hangs = True
            self.later(for_s, lambda: self.resume(host, for_s if is_suspended else 0.0))

    def resume(self, host: Host, suspended_s: float, sockets: Iterable[Socket] = ()) -> None:
        """Resume a paused host. It reads its sockets in the given order, or in a random one."""
        self.note(f"{host.name} resumes")
        host.hangs = False
        host.suspended_s += host.clock.seconds(self.time) - host.clock.seconds(self.time - suspended_s)
        any_order = [host.from_nodes, host.from_clients]
        self.rng.shuffle(any_order)
        for socket in sockets or any_order:
            self.look(host, socket)
        self.turn(host, host.on_timer)

    def _stall(self) -> None:
        """Pause a process just before it reads a socket, and then report the failure of a leader."""
        leader = self.leader()
        is_voter = self.rng.random() < 0.4
        host = leader if is_voter else self._any_leading()
        socket = host.from_nodes if is_voter else host.from_clients
        for_s = self.rng.uniform(0.2, 0.7) if is_voter else self.rng.uniform(0.8, 2.2)

        def then() -> None:
            if is_voter:
                self.later(for_s + self.rng.uniform(0.0, 0.2), self._refuse)
            else:
                self.later(self.rng.uniform(0.0, 0.1), lambda: self._report_failure(host))

        self.stall(host, socket, for_s, then)

    def stall(self, host: Host, socket: Socket, for_s: float, then: Callable[[], None] = lambda: None) -> None:
        """Pause a process just before it next reads a socket, and call `then` during the pause."""

        def hang() -> None:
            socket.on_read = lambda: None
            if self._nested < _NESTED_MAX:
                self.note(f"{host.name} is paused for {for_s:.3f} s before it reads a socket")
                self._nested += 1
                host.hangs = True
                then()
                self.run_until(self.time + for_s)
                host.hangs = False
                host.time = self.time
                self._nested -= 1

        socket.on_read = hang

    def _any_leading(self) -> Host:
        return self.rng.choice([host for host in self.hosts if host.core.data.leads_any] or self.hosts)

    def _links_to(self, host: Host) -> list[tuple[str, str]]:
        return [(other.name, host.name) for other in self.hosts if other is not host]

    def _links_from(self, host: Host) -> list[tuple[str, str]]:
        return [(host.name, other.name) for other in self.hosts if other is not host]

    def _cut(
        self, links: list[tuple[str, str]], concerns: Callable[[PeerMessage], bool], lasts_s: float, *, is_lost: bool
    ) -> None:
        names = " ".join(map("->".join, links))
        self.note(f"{names} {'drop' if is_lost else 'hold'} {concerns.__name__} for {lasts_s:.3f} s")
        for link in links:
            self.cuts[link] = Cut(self.time + lasts_s, concerns, is_lost)
        for step in range(_READS_AT_RELEASE):
            self.later(lasts_s + step * _RELEASE_S / _READS_AT_RELEASE, self._read_old)

    def _read_old(self, *partitions: int) -> None:
        """Read from leaders that may not know of their successors, in some partitions or in all."""
        for host in self.hosts:
            host.time = self.time
        for partition in partitions or range(PARTITIONS):
            self.read_checks.read_old(partition)
        for host in self.hosts:
            self.look(host, host.from_clients)

    def _cut_off(self) -> None:
        """Cut a node off, in one direction or both."""
        host = self.rng.choice(self.hosts)
        to, of = self._links_to(host), self._links_from(host)
        lasts_s, is_lost = self.rng.uniform(0.1, 1.5), self.rng.random() < 0.5
        self._cut(self.rng.choice((to, to, of, to + of)), _any, lasts_s, is_lost=is_lost)

    def _cut_tables(self) -> None:
        """Drop all messages to a node but heartbeat replies, while it is fenced and unfenced."""
        leader = self.leader()
        others = [host for host in self.hosts if host is not leader]
        victim = self.rng.choice([host for host in others if host.core.data.leads_any] or others)
        self._cut(self._links_to(victim), _but_of_leases, self.rng.uniform(1.5, 3.0), is_lost=True)
        self._report_failure(victim)

    def _depose(self) -> None:
        """Cut voters off from their leader. Another leader is elected, and fences a node.

        The fenced node has no vote, still asks the old leader, and is cut off from the others; or it is the old leader.
        """
        leader, rng = self.leader(), self.rng
        lasts_s = rng.uniform(0.1, 0.7)
        links = self._links_to(leader) + self._links_from(leader)
        if rng.random() < 0.3:  # the leader stays connected to the third voter
            other = rng.choice([host.name for host in self.hosts[:3] if host is not leader])
            links = [link for link in links if other in link]
        self._cut(links, _of_raft, max(lasts_s, rng.choice((0.0, 0.9))), is_lost=rng.random() < 0.3)
        if rng.random() < 0.4 and not leader.hangs:
            leader.hangs = True
            self.later(lasts_s, lambda: self.resume(leader, 0.0))
        self._elect()
        victim = rng.choice((leader, self.hosts[-1], self.hosts[-1]))
        for _ in range(2):
            self.later(rng.uniform(0.05, 0.6), lambda: self._report_failure(victim))
        cut_links = [link for link in self._links_to(victim) if link[0] != leader.name]
        if victim is not leader:
            self._cut(cut_links, _any, rng.uniform(1.2, 2.0), is_lost=True)
        elif rng.random() < 0.7:
            at = lasts_s + rng.uniform(0.0, 0.1)
            self.later(at, lambda: self._cut(cut_links, _any, rng.uniform(0.9, 1.4), is_lost=True))

    def _transfer_leadership(self) -> None:
        """Transfer the leadership of a partition. Then sometimes cut off the old or the new leader."""
        for host in self.hosts:
            serving = host.core.data.serving
            for replica, names in list(successors(serving.replica_manager, serving.components.publisher.may_lead)):
                view = replica.view
                if replica.partition in serving.served and view is not None and not host.hangs:
                    target = self.rng.choice(names)
                    self.note(f"{host.name} transfers the leadership of partition {replica.partition} to {target}")
                    transfer = LeadershipTransfer(replica.partition, view.epoch, view.version, target)
                    host.core.data.transfer_leaderships([transfer], host.read())
                    self.turn(host, host.on_timer)
                    self._cut_after_transfer(host, self.host_by_address[f"{target}:7701"])
                    return

    def _cut_after_transfer(self, old_leader: Host, new_leader: Host) -> None:
        lasts_s, kind = self.rng.uniform(0.3, 1.2), self.rng.random()
        if kind < 0.5:
            self._cut(self._links_to(old_leader), _any, lasts_s, is_lost=True)
        elif kind < 0.8:
            at = self.rng.uniform(0.05, 0.3)
            self.later(at, lambda: self._cut(self._links_to(new_leader), _any, lasts_s, is_lost=True))

    def _drift(self) -> None:
        host = self.rng.choice(self.hosts)
        host.clock.set_rate(self.time, self.rng.choice(self.plan.rates))
