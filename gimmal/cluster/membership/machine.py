"""The membership protocol of one node: SWIM with Lifeguard, without I/O.

    probe fails -> SUSPECT: the accuser informs the member and all others -> the member refutes, or is DEAD

Members that miss a rumor get it when two nodes compare digests of their views and exchange the views. Membership only
detects failures. The cluster table decides which nodes are members, and in which incarnation (`adopt`).

Rumors count only for the incarnation in the table. Members that are not in the table yet are accepted up to a limit.
All data that peers choose is bounded, and malformed rumors are counted in `counters` and dropped.

Das, Gupta and Motivala, "SWIM", DSN 2002; Dadgar, Phillips and Currey, "Lifeguard", 2017. See
`docs/internals/membership.md`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from gimmal.cluster.membership.dissemination import UNAWAITED, Outbox
from gimmal.cluster.membership.members import Member, Members
from gimmal.cluster.membership.parameters import MembershipParameters
from gimmal.cluster.membership.prober import ROUND_TRIPS_KEPT, LocalHealth, Prober
from gimmal.cluster.membership.rumor import REFUTATION_MAX, Profile, Rumor, State, rank, read_rumor
from gimmal.cluster.membership.suspicion import Suspicion, Terms
from gimmal.wire import limits
from gimmal.wire.peer_messages import Ack, Gossip, Nack, PeerMessage, Ping, PingRequest, ToPeer, View, ViewDigest

if TYPE_CHECKING:
    from random import Random


class MemberJoined(NamedTuple):
    """A new member, or a new incarnation of one. It is alive unless another event follows."""

    name: str
    incarnation: int


class MemberAlive(NamedTuple):
    """A suspected or dead member has refuted that."""

    name: str
    incarnation: int


class MemberSuspected(NamedTuple):
    """A member is suspected. Reported for the first accuser and for each further one (`Membership.accusers`)."""

    name: str
    incarnation: int


class MemberDead(NamedTuple):
    """A suspected member has not refuted in time. It stays in the view, and may still refute."""

    name: str
    incarnation: int


class NewerIncarnationSeen(NamedTuple):
    """A rumor names a later incarnation of this node than any before.

    Only the cluster table decides whether it exists.
    """

    incarnation: int


Event: TypeAlias = MemberJoined | MemberAlive | MemberSuspected | MemberDead | NewerIncarnationSeen


_SLOW_LINK_RATIO: Final = 4
_VIEW_EVERY_S: Final = 1.0
_ALIVE: Final = State.ALIVE
_SUSPECT: Final = State.SUSPECT
_DEAD: Final = State.DEAD


class Membership:
    """The view of node `name` in one incarnation, and its part in the protocol.

    Times are seconds of a monotonic clock.
    """

    def __init__(
        self,
        name: str,
        incarnation: int,
        profile: Profile,
        parameters: MembershipParameters,
        rng: "Random",
        now: float,
    ) -> None:
        self.name = name
        self.counters: Counter[str] = Counter()
        self._parameters = parameters
        self._rng = rng
        self._members = Members(Member(name, incarnation, 0, _ALIVE, 0, profile), rng)
        self._health = LocalHealth(parameters.health_max)
        self._outbox = Outbox(self._members, parameters)
        self._prober = Prober(self._members, self._health, self._outbox, parameters)
        self._suspicions: dict[str, Suspicion] = {}  # exactly the members in state SUSPECT
        self._accusers_of_dead: dict[str, tuple[str, ...]] = {}
        self._registered: dict[str, int] = {}  # the incarnations in the cluster table
        self._table_version = 0
        self._rumored_incarnation = incarnation  # the highest of this node in any rumor; each is reported once
        self._view_sent_at: dict[str, float] = {}
        self._events: list[Event] = []
        self._last_lag_at = -inf
        self._gossiped_at = self._health_sent_at = -inf
        # Deadlines of `tick`. The prober has three more.
        self._suspicions_at = self._gossip_at = self._sync_at = self._ping_dead_at = self._send_health_at = inf
        self._receivers: dict[type[PeerMessage], Callable[[Any, float], None]] = {
            Ping: self._on_ping,
            PingRequest: self._on_ping_request,
            Ack: self._on_ack,
            Nack: self._on_nack,
            Gossip: self._on_gossip,
            ViewDigest: self._on_view_digest,
            View: self._on_view,
        }
        self._spread(self._members.own.rumor(with_profile=True), now)

    # -- state ------------------------------------------------------------------------------------------------

    @property
    def members(self) -> Mapping[str, Member]:
        """All members by name, this node included. A live, read-only view."""
        return MappingProxyType(self._members.all)

    @property
    def health(self) -> int:
        """The local health score of this node; 0 is healthy."""
        return self._health.score

    def peer_of(self, name: str) -> str | None:
        """Return the address of a member for other nodes, or None if it is unknown."""
        member = self._members.all.get(name)
        return member.profile.peer if member is not None and member.profile is not None else None

    def accusers(self, name: str) -> tuple[str, ...]:
        """Return the members whose own probes of a member have failed, in order, until it refutes.

        They are also known for a dead member, including the one that has declared it dead.
        """
        suspicion = self._suspicions.get(name)
        return suspicion.accusers if suspicion is not None else self._accusers_of_dead.get(name, ())

    def is_well(self, name: str) -> bool:
        """Return whether a member is neither suspected nor dead."""
        member = self._members.all.get(name)
        return member is None or member.state is _ALIVE

    def detour_to(self, name: str) -> str | None:
        """Return a member that may pass a message on to another one, if the last probe did not reach that directly."""
        if self._has_replied(name):
            return None
        return next(filter(self._has_replied, self._members.reachable), None)  # their order changes with each round

    def poor_links(self, tolerated_s: float) -> dict[str, float]:
        """Return the round trip to each member whose recent probes were all slow; infinity if all were lost.

        Slow is more than `tolerated_s`, and much more than on the best link of this node.
        """
        probed = self._prober.round_trips_s.items()
        limit_s = max(tolerated_s, _SLOW_LINK_RATIO * min([min(times) for _, times in probed], default=inf))
        return {name: min(times) for name, times in probed if len(times) == ROUND_TRIPS_KEPT and min(times) > limit_s}

    def _has_replied(self, name: str) -> bool:
        round_trips_s = self._prober.round_trips_s.get(name)
        return round_trips_s is None or round_trips_s[0] < inf

    # -- calls ------------------------------------------------------------------------------------------------

    def adopt(self, members: Iterable[tuple[str, int, Profile]], now: float, version: int = 0) -> list[Event]:
        """Apply (name, incarnation, profile) of all nodes in the cluster table of `version`.

        They are not spread, because all nodes get it. An incarnation is the version of the table that has registered
        it. So other members up to `version` were removed from the table, and are forgotten.
        """
        members = tuple(members)
        if version > self._table_version:
            self._table_version = version
            names = {name for name, _, _ in members}
            for name in [name for name, member in self._members.all.items() if member.incarnation <= version]:
                if name not in names and name != self.name:
                    self._forget(name)
        for name, incarnation, profile in members:
            if name == self.name or incarnation < self._registered.get(name, 0):
                continue
            self._registered[name] = incarnation
            known = self._members.all.get(name)
            if known is None or known.incarnation != incarnation:
                self._update_member(Rumor(name, incarnation, 0, _ALIVE, "", 0, profile), known, now, is_spread=False)
            elif known.profile != profile:
                self._put(known._replace(profile=profile), now)
        return self._take_events()

    def _forget(self, name: str) -> None:
        self._members.remove(name)
        self._prober.abandon(name)
        del self._prober.round_trips_s[name]
        for by_name in (self._registered, self._suspicions, self._accusers_of_dead, self._view_sent_at):
            by_name.pop(name, None)
        self._schedule_suspicions()

    def receive(self, message: PeerMessage, now: float) -> list[Event]:
        """Handle a message of another member. Messages of an earlier incarnation of it are counted and dropped."""
        sender = self._members.all.get(message.sender)
        if message.sender == self.name or (sender is not None and 0 < message.source < sender.incarnation):
            self.counters["messages of an earlier incarnation"] += 1
            return []
        self._receivers[type(message)](message, now)
        return self._take_events()

    def tick(self, now: float) -> list[Event]:
        """Handle the timeouts that have expired."""
        late_s = now - self.next_deadline()
        if late_s < 0:
            return []
        # This node was paused, and replies may wait in its sockets. It must not accuse others for its own delay.
        if late_s > self._parameters.probe_timeout_s:
            self.on_lag(late_s, now)
        failed = self._prober.tick(now)
        if failed is not None:
            self.counters["failed probes"] += 1
            name, incarnation = failed
            if self._members.all[name].incarnation == incarnation:  # else the member has restarted during the probe
                self._accuse(name, now)
        if now >= self._suspicions_at:
            self._handle_suspicions(now)
        if now >= self._ping_dead_at:
            self._ping_dead_member(now)
        if now >= self._sync_at:
            self._start_sync(now)
        self._update_health(now)
        if now >= self._gossip_at:
            self._gossip(now)
        return self._take_events()

    def next_deadline(self) -> float:
        """Return when to call `tick` next, or infinity."""
        prober = self._prober
        return min(
            prober.probe_at,
            prober.timeout_at,
            prober.relays_at,
            self._suspicions_at,
            self._gossip_at,
            self._sync_at,
            self._ping_dead_at,
            self._send_health_at,
        )

    def drain(self) -> list[ToPeer]:
        """Return and clear the (member, message) pairs to send."""
        return self._outbox.drain()

    def on_unreachable(self, name: str, now: float) -> list[Event]:
        """Suspect a member at once, because its connection has broken and no new one can be made."""
        member = self._members.all.get(name)
        if member is not None and name != self.name:
            self._prober.abandon(name)
            # An accusation pings the member, and a ping that fails leads here again. That ends only if this node is
            # recorded as an accuser.
            suspicion = self._suspicions.get(name)
            if suspicion is None or not suspicion.has_enough_accusers():
                self._accuse(name, now)
        return self._take_events()

    def on_lag(self, seconds: float, now: float) -> None:
        """Record that the event loop of this node was paused for `seconds`. Call it from about a probe timeout up.

        The pause is excluded from all probes and suspicions. A pause that `tick` has noticed does not count twice.
        """
        if now - self._last_lag_at < seconds:
            return
        self._last_lag_at = now
        self.counters["lags"] += 1
        self._health.worsen()
        self._prober.postpone(seconds, now)
        for suspicion in self._suspicions.values():
            suspicion.postpone(seconds)
        self._schedule_suspicions()
        self._update_health(now)

    # -- messages ---------------------------------------------------------------------------------------------

    def _on_ping(self, message: Ping, now: float) -> None:
        is_doubted = self._apply_rumors(message.rumors, now)
        if message.target == self.name:
            self._outbox.ack(message.sender, message.number, with_own=is_doubted)

    def _on_ping_request(self, message: PingRequest, now: float) -> None:
        self._apply_rumors(message.rumors, now)
        if message.target != self.name:
            self._prober.on_ping_request(message.sender, message.number, message.target, now)

    def _on_ack(self, message: Ack, now: float) -> None:
        self._apply_rumors(message.rumors, now)
        self._prober.on_ack(message.sender, message.number, now)
        self._update_health(now)

    def _on_nack(self, message: Nack, _: float) -> None:
        self._prober.on_nack(message.sender, message.number)

    def _on_gossip(self, message: Gossip, now: float) -> None:
        if self._apply_rumors(message.rumors, now):
            self._outbox.gossip(message.sender, with_own=True)

    def _on_view_digest(self, message: ViewDigest, now: float) -> None:
        if message.digest != self._members.digest():
            self.counters["views that differed"] += 1
            self._send_view(message.sender, self._members.all.values(), now, is_answer=False)

    def _on_view(self, message: View, now: float) -> None:
        if not message.is_answer:
            theirs = {rumor[0]: rumor for rumor in message.rumors}
            lacking = [member for name, member in self._members.all.items() if _is_newer(member, theirs.get(name))]
            if lacking:
                self._send_view(message.sender, lacking, now, is_answer=True)
        self._apply_rumors(message.rumors, now)

    def _send_view(self, receiver: str, members: Iterable[Member], now: float, *, is_answer: bool) -> None:
        """Send members to a node that lacks them, at most once per `_VIEW_EVERY_S`.

        A view is much longer than the message that requests it.
        """
        if receiver in self._members.all and now >= self._view_sent_at.get(receiver, -inf) + _VIEW_EVERY_S:
            self._view_sent_at[receiver] = now
            self._outbox.view(receiver, self._rumors_about(members), is_answer=is_answer)

    def _rumors_about(self, members: Iterable[Member]) -> tuple[Rumor, ...]:
        """Return the rumors of a view: with profiles, and with one accuser each."""
        return tuple(member.rumor("".join(self.accusers(member.name)[:1]), with_profile=True) for member in members)

    # -- rumors -----------------------------------------------------------------------------------------------

    def _apply_rumors(self, trees: tuple[tuple[Any, ...], ...], now: float) -> bool:
        """Apply rumors from the wire; return whether the sender believes this node to be suspected or dead."""
        is_doubted = False
        known_by_name = self._members.all
        for tree in trees:
            name, incarnation, refutation, state, _, _, _ = tree
            known = known_by_name.get(name)
            if name == self.name and state != _ALIVE:
                is_doubted = True
            if known is not None and known.profile is not None:  # fast path: most rumors are known already
                rumored, present = (incarnation, refutation, state), rank(known)
                # A suspicion of equal rank may still name a new accuser.
                if rumored < present or (rumored == present and known.state is not _SUSPECT):
                    continue
            rumor = read_rumor(tree)
            if rumor is None:
                self.counters["malformed rumors"] += 1
            else:
                self._apply_rumor(rumor, now)
        return is_doubted

    def _apply_rumor(self, rumor: Rumor, now: float) -> None:
        if rumor.name == self.name:
            self._on_own_rumor(rumor, now)
            return
        known = self._members.all.get(rumor.name)
        if rumor.incarnation > self._registered.get(rumor.name, rumor.incarnation):
            self.counters["unregistered incarnations"] += 1
        elif known is None and self._table_version and rumor.incarnation <= self._table_version:
            self.counters["removed members"] += 1
        elif known is None and rumor.name not in self._registered and not self._has_room_for_unregistered():
            self.counters["members beyond the limit"] += 1
        elif known is None or rank(rumor) > rank(known):
            self._update_member(rumor, known, now, is_spread=True)
        elif rumor.incarnation == known.incarnation:
            if known.profile is None and rumor.profile is not None:
                self._put(known._replace(profile=rumor.profile), now)
            if rank(rumor) == rank(known) and rumor.state is _SUSPECT:
                self._confirm(rumor, now)

    def _has_room_for_unregistered(self) -> bool:
        unregistered = len(self._members.all) - 1 - len(self._registered)
        return unregistered < limits.HEARSAY_MAX

    def _update_member(self, rumor: Rumor, known: Member | None, now: float, *, is_spread: bool) -> None:
        """Apply a rumor that is higher than the known state."""
        name, incarnation, refutation, state, accuser, health, profile = rumor
        is_new_incarnation = known is None or known.incarnation != incarnation
        if known is not None and known.profile is not None and not is_new_incarnation:
            profile = known.profile  # fixed for an incarnation
        self._put(Member(name, incarnation, refutation, state, health, profile), now)
        # A higher refutation or incarnation voids the accusations so far.
        is_unrefuted = known is not None and (known.incarnation, known.refutation) == (incarnation, refutation)
        accusers = self.accusers(name) if is_unrefuted else ()
        self._suspicions.pop(name, None)
        self._accusers_of_dead.pop(name, None)
        if state is _DEAD:
            self._accusers_of_dead[name] = tuple(dict.fromkeys((*accusers, accuser) if accuser else accusers))
        elif state is _SUSPECT:
            self._suspicions[name] = Suspicion(accuser, self._terms(), now, is_own=accuser == self.name)
        self._schedule_suspicions()
        if is_spread:
            is_news = is_new_incarnation or (known is not None and known.profile is None)
            self._spread(rumor if is_news else rumor._replace(profile=None), now)
        if is_new_incarnation:
            self._events.append(MemberJoined(name, incarnation))
        elif known is not None and (known.state is _DEAD or (known.state is _SUSPECT and state is _ALIVE)):
            self._events.append(MemberAlive(name, incarnation))
        if state is _SUSPECT:
            self._events.append(MemberSuspected(name, incarnation))
        elif state is _DEAD:
            self._events.append(MemberDead(name, incarnation))

    def _confirm(self, rumor: Rumor, now: float) -> None:
        """Add an accuser to the suspicion of a member."""
        if self._suspicions[rumor.name].confirm(rumor.accuser, now, is_own=rumor.accuser == self.name):
            self._schedule_suspicions()
            self._spread(rumor, now)
            self._events.append(MemberSuspected(rumor.name, rumor.incarnation))

    def _on_own_rumor(self, rumor: Rumor, now: float) -> None:
        own = self._members.own
        if rumor.incarnation > self._rumored_incarnation:
            self._rumored_incarnation = rumor.incarnation
            self._events.append(NewerIncarnationSeen(rumor.incarnation))
        elif rank(rumor) > rank(own) and rumor.incarnation == own.incarnation:
            self.counters["refutations"] += 1
            if rumor.state is not _ALIVE:
                self._health.worsen()
            # Only a higher refutation outranks the rumor, and only this node raises it.
            self._refute(rumor.refutation + 1, now)

    def _refute(self, refutation: int, now: float) -> None:
        """Report this node as alive, with its present health score."""
        refutation = min(refutation, REFUTATION_MAX)
        self._health_sent_at = now
        self._send_health_at = inf
        self._members.put(self._members.own._replace(refutation=refutation, health=self._health.score))
        self._spread(self._members.own.rumor(with_profile=False), now)

    def _put(self, member: Member, now: float) -> None:
        """Update the view, and start the timers that need other members."""
        self._members.put(member)
        if self._members.reachable:
            self._prober.begin(self._rng, now)
            if self._sync_at == inf:
                self._sync_at = now + self._rng.random() * self._parameters.probe_interval_s
            self._schedule_gossip(now)
        if self._ping_dead_at == inf and self._members.dead:
            self._ping_dead_at = now + self._parameters.dead_ping_interval_s

    # -- suspicion --------------------------------------------------------------------------------------------

    def _accuse(self, name: str, now: float) -> None:
        """Suspect a member whose probe has failed, and inform the member first."""
        member = self._members.all[name]
        if member.refutation >= REFUTATION_MAX:
            return  # the member could not refute; its heartbeats to the meta group decide
        if member.state is _DEAD or self.name in self.accusers(name):
            return
        rumor = member.rumor(self.name, with_profile=False)._replace(state=_SUSPECT)
        self._apply_rumor(rumor, now)
        self._outbox.ping(name, UNAWAITED)

    def _terms(self) -> Terms:
        parameters = self._parameters
        size = len(self._members.reachable) + 1
        min_s = parameters.min_suspicion_s(size)
        return Terms(
            min_s=min_s,
            max_s=min_s * parameters.suspicion_stretch,
            # The suspected member and its first accuser cannot confirm.
            confirmations=max(0, min(parameters.confirmations, size - 2)),
            accuser_pings=parameters.accuser_pings,
            observer_pings=parameters.observer_pings,
            interval_s=parameters.probe_interval_s,
        )

    def _handle_suspicions(self, now: float) -> None:
        """Ping the members whose suspicion is about to expire, and declare those dead whose suspicion has expired."""
        for name, suspicion in list(self._suspicions.items()):
            if suspicion.due_at > now:
                continue
            if suspicion.has_expired(now):
                self._apply_rumor(
                    self._members.all[name].rumor(self.name, with_profile=False)._replace(state=_DEAD), now
                )
            else:
                suspicion.on_pinged(now)
                self._outbox.ping(name, UNAWAITED)
        self._schedule_suspicions()

    def _schedule_suspicions(self) -> None:
        self._suspicions_at = min((suspicion.due_at for suspicion in self._suspicions.values()), default=inf)

    # -- gossip and other timers ------------------------------------------------------------------------------

    def _spread(self, rumor: Rumor, now: float) -> None:
        self._outbox.rumors.add(rumor)
        self._schedule_gossip(now)

    def _schedule_gossip(self, now: float) -> None:
        if self._gossip_at == inf and self._outbox.rumors and self._members.reachable:
            self._gossip_at = max(now, self._gossiped_at + self._parameters.gossip_interval_s)

    def _gossip(self, now: float) -> None:
        self._gossiped_at = now
        self._gossip_at = inf
        if self._outbox.rumors:
            for name in self._members.some(self._parameters.gossip_fanout):
                self._outbox.gossip(name)
        self._schedule_gossip(now)

    def _start_sync(self, now: float) -> None:
        """Compare views with one random member. The intervals vary, so that the nodes do not synchronise."""
        self._sync_at = inf
        for name in self._members.some(1):
            self._outbox.view_digest(name)
            self._sync_at = now + self._parameters.sync_interval_s * (0.75 + self._rng.random() / 2)

    def _ping_dead_member(self, now: float) -> None:
        self._ping_dead_at = inf
        if self._members.dead:
            self._outbox.ping(self._members.some_dead(), UNAWAITED)
            self._ping_dead_at = now + self._parameters.dead_ping_interval_s

    def _update_health(self, now: float) -> None:
        """Report this node's health when it becomes unhealthy or healthy again, within the rate limit."""
        if bool(self._health.score) is bool(self._members.own.health):
            self._send_health_at = inf
        elif now >= self._health_sent_at + self._parameters.health_interval_s:
            # The score is fixed for a refutation: others would ignore a new score under the old one.
            self._refute(self._members.own.refutation + 1, now)
        else:
            self._send_health_at = self._health_sent_at + self._parameters.health_interval_s

    def _take_events(self) -> list[Event]:
        if not self._events:
            return []
        events, self._events = self._events, []
        return events


def _is_newer(member: Member, rumor: tuple[Any, ...] | None) -> bool:
    """Return whether a member's state is newer than a rumor of another node, or the rumor lacks the profile."""
    if rumor is None:
        return True
    *_, profile = rumor
    return rank(member) > rank(rumor) or (member.profile is not None and profile is None)
