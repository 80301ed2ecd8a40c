"""The failure detector: pings one member at a time, first directly, then through other members (SWIM, section 3.1).

    probe_at              ping the next member
    timeout_at            no reply: ping it again, and ask helpers to ping it
    a timeout later       no reply: ping it again
    the next probe_at     no reply: the probe has failed

Helpers report an Ack when the member replies, or a Nack when it does not. If a helper reports neither, this node may be
cut off itself: its health score rises, and it probes more slowly (Lifeguard, "LHA-Probe").

A probe also measures the link to the member. One that ends without the member's own reply has an infinite round trip.

Invariants: at most one probe is in progress. A reply counts only if it has the probe's number and comes from the member
or a helper. The number of pings for other members is limited.
"""

from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final

from gimmal.cluster.membership.dissemination import UNAWAITED

if TYPE_CHECKING:
    from random import Random

    from gimmal.cluster.membership.dissemination import Outbox
    from gimmal.cluster.membership.members import Members
    from gimmal.cluster.membership.parameters import MembershipParameters


class LocalHealth:
    """How much a node should distrust its own failure detector ("LHA-Probe" in Lifeguard, 2017).

    The score is 0 for a healthy node, and `highest` at most. It rises when helpers of a failed probe do not report,
    when the node has to refute a suspicion, and when its own event loop was late. It falls with each successful probe.
    At score s, probe intervals and timeouts are s + 1 times as long.
    """

    __slots__ = ("_highest", "score")

    def __init__(self, highest: int) -> None:
        self.score = 0
        self._highest = highest

    def worsen(self, by: int = 1) -> None:
        """Raise the score."""
        self.score = min(self._highest, self.score + by)

    def improve(self) -> None:
        """Lower the score by 1."""
        if self.score:
            self.score -= 1

    def scale_timeout(self, seconds: float) -> float:
        """Return a timeout for the present score, given that of a healthy node."""
        return seconds * (self.score + 1)


ROUND_TRIPS_KEPT: Final = 3

RELAYS_MAX: Final = 1_024
"""The limit for pings in progress for other members. Further requests are ignored."""


@dataclass(slots=True)
class Probe:
    """The probe in progress. `silent` are the helpers that have not reported yet."""

    number: int
    target: str
    incarnation: int
    helpers: list[str]
    silent: list[str]
    sent_at: float


@dataclass(slots=True)
class IndirectPing:
    """A ping that `requester` has asked for, under its own number `requester_number`."""

    requester: str
    requester_number: int
    target: str
    nack_at: float


class Prober:
    """The probes of one node. Call `tick` at `probe_at`, `timeout_at` and `relays_at`."""

    __slots__ = (
        "_health",
        "_members",
        "_number",
        "_outbox",
        "_parameters",
        "_probe",
        "_relays",
        "probe_at",
        "relays_at",
        "round_trips_s",
        "timeout_at",
    )

    def __init__(
        self, members: "Members", health: "LocalHealth", outbox: "Outbox", parameters: "MembershipParameters"
    ) -> None:
        self._members = members
        self._health = health
        self._outbox = outbox
        self._parameters = parameters
        self._number = UNAWAITED  # the last number used; probes and relays share them, so an Ack matches only one
        self._probe: Probe | None = None
        self._relays: dict[int, IndirectPing] = {}  # by the number of the ping of this node, in the order of `nack_at`
        self.probe_at = inf
        self.timeout_at = inf  # finite only while there is a `_probe`
        self.relays_at = inf
        self.round_trips_s: dict[str, list[float]] = {}  # of the last probes of each member, the newest first

    def begin(self, rng: "Random", now: float) -> None:
        """Start probing within one interval, at a random time, so that not all nodes probe at once."""
        if self.probe_at == inf:
            self.probe_at = now + rng.random() * self._parameters.probe_interval_s

    def tick(self, now: float) -> tuple[str, int] | None:
        """Handle expired timeouts; return (name, incarnation) of a member whose probe has failed, or None."""
        if now >= self.relays_at:
            self._expire_relays(now)
        if now >= self.timeout_at:
            self._retry_probe(now)
        if now < self.probe_at:
            return None
        failed = self._finish_probe()
        self._probe_next(now)
        return failed

    def on_ack(self, sender: str, number: int, now: float) -> None:
        """Handle the reply to a ping of this node, for its own probe or for another member."""
        probe = self._probe
        if probe is not None and probe.number == number:
            if sender == probe.target or sender in probe.helpers:
                self._probe = None
                self.timeout_at = inf
                self._health.improve()
                self._record(probe.target, now - probe.sent_at if sender == probe.target else inf)
            return
        relay = self._relays.get(number)
        if relay is not None and relay.target == sender:
            del self._relays[number]
            self._schedule_relays()
            self._outbox.ack(relay.requester, relay.requester_number)

    def on_nack(self, sender: str, number: int) -> None:
        """Record that a helper works, but has no reply from the member either."""
        probe = self._probe
        if probe is not None and probe.number == number and sender in probe.silent:
            probe.silent.remove(sender)

    def on_ping_request(self, sender: str, number: int, target: str, now: float) -> None:
        """Ping a member for another one."""
        if target not in self._members.all or len(self._relays) >= RELAYS_MAX:
            return
        self._number += 1
        self._relays[self._number] = IndirectPing(sender, number, target, now + self._parameters.probe_timeout_s)
        self._schedule_relays()
        self._outbox.ping(target, self._number)

    def abandon(self, name: str) -> None:
        """Cancel the probe of a member whose failure is already known."""
        self._record(name, inf)
        if self._probe is not None and self._probe.target == name:
            self._probe = None
            self.timeout_at = inf

    def postpone(self, seconds: float, now: float) -> None:
        """Extend the timeouts by a time in which this node was paused, and drop the requests that expired in it."""
        self.probe_at += seconds
        self.timeout_at += seconds
        self._relays = {number: relay for number, relay in self._relays.items() if relay.nack_at > now}
        self._schedule_relays()

    def _record(self, name: str, round_trip_s: float) -> None:
        self.round_trips_s[name] = [round_trip_s, *self.round_trips_s.get(name, ())][:ROUND_TRIPS_KEPT]

    def _probe_next(self, now: float) -> None:
        target = self._members.next_to_probe()
        if target is None:
            self.probe_at = self.timeout_at = inf
            return
        self.probe_at = now + self._health.scale_timeout(self._parameters.probe_interval_s)
        self.timeout_at = now + self._health.scale_timeout(self._parameters.probe_timeout_s)
        self._number += 1
        self._probe = Probe(self._number, target, self._members.all[target].incarnation, [], [], now)
        self._outbox.ping(target, self._number)

    def _retry_probe(self, now: float) -> None:
        """Ping the member again, because a message may be lost, and ask the helpers the first time."""
        self.timeout_at = now + self._health.scale_timeout(self._parameters.probe_timeout_s)
        probe = self._probe
        assert probe is not None
        # The number stays the same, so that a late reply to the first ping still counts.
        self._outbox.ping(probe.target, probe.number)
        if probe.helpers:
            return
        probe.helpers = self._members.some(self._parameters.indirect_probes, probe.target)
        probe.silent = list(probe.helpers)
        for name in probe.helpers:
            self._outbox.ping_request(name, probe.number, probe.target)

    def _finish_probe(self) -> tuple[str, int] | None:
        probe, self._probe = self._probe, None
        self.timeout_at = inf
        if probe is None:
            return None
        self._record(probe.target, inf)
        # If all helpers have sent a Nack, the network of this node works, and its score stays.
        self._health.worsen(len(probe.silent) if probe.helpers else 1)
        return probe.target, probe.incarnation

    def _expire_relays(self, now: float) -> None:
        """Send a Nack for pings without a reply. All have the same timeout, so they expire in order."""
        for number, relay in list(self._relays.items()):
            if relay.nack_at > now:
                break
            del self._relays[number]
            self._outbox.nack(relay.requester, relay.requester_number)
        self._schedule_relays()

    def _schedule_relays(self) -> None:
        self.relays_at = next((relay.nack_at for relay in self._relays.values()), inf)
