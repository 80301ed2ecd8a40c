"""The client of the meta group on each node: sends heartbeats and requests to its leader, and finds that leader.

- **Leader.** Each reply names the leader's peer address, if the replying node knows it. Without a useful reply the
  client tries another address at random. `leader` returns only an address that the leader itself has confirmed within
  `_LOST_AFTER_S`; otherwise nodes could keep the address of a failed leader alive among themselves.
- **Requests** are repeated until they are decided: all commands of the meta group are idempotent.
- **Lease.** The reply to a heartbeat may grant this node's lease (`gimmal.cluster.lease`).
- **Missing replies.** A heartbeat says for how long the leader has not replied. So the leader can fence a node that
  sends and does not receive.

Replies are matched by number. The first number is random, so that replies to an earlier incarnation do not match.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from gimmal.cluster.lease import ANSWERED_WITHIN_S, Lease
from gimmal.cluster.meta.command_table import Outcome, Result
from gimmal.timing.backoff import SLOW_RETRY_S
from gimmal.wire import limits
from gimmal.wire.peer_messages import BLANK, Heartbeat, HeartbeatReply, MetaReply, MetaRequest, PeerMessage, ToPeer

if TYPE_CHECKING:
    from random import Random

HEARTBEAT_EVERY_S: Final = 0.25
"""Several fit into the duration of a lease, so that one may be lost."""

_REPORT_EVERY_S: Final = 1.0
_LOST_AFTER_S: Final = 1.2
_REPEAT_AFTER_S: Final = 0.4
_FOLLOW_AFTER_S: Final = 0.02  # limits the rate if two nodes name each other as leader
_UNDECIDED: Final = (Outcome.NOT_LEADER, Outcome.UNDECIDED)


class RequestCompleted(NamedTuple):
    """The result of a request. A refused request that persists is still repeated until it succeeds."""

    command: tuple[Any, ...]
    result: Result


@dataclass(slots=True)
class _Request:
    command: tuple[Any, ...]
    send_at: float
    persists: bool


class MetaClient:
    """The client of one node. `addresses` returns the peer addresses to try if the leader is unknown.

    `replicas_max` is sent in heartbeats, and `has_replicas` in requests. `voters_behind` is that of the last reply
    that granted a lease. `reports` gets the time, and returns what is sent with a heartbeat once a second.
    """

    def __init__(self, addresses: Callable[[], Sequence[str]], rng: "Random", now: float) -> None:
        self.lease = Lease()
        self.replicas_max = limits.PARTITIONS_MAX
        self.reports: Callable[[float], Sequence[PeerMessage]] = lambda now: ()
        self.has_replicas = False
        self.voters_behind = 0
        self._addresses = addresses
        self._rng = rng
        self._request_by_number: dict[int, _Request] = {}
        self._next_number = rng.getrandbits(32)
        self._leader = ""
        self._leader_since = 0  # the last number when the leader became known: earlier replies may name its predecessor
        self._heard_at = now
        self._confirmed_at = -inf
        self._heartbeat_at = inf
        self._report_at = -inf
        self._unanswered_since = inf  # when the first heartbeat after the last message of the leader was sent
        self._outbox: list[ToPeer] = []

    def leader(self, now: float) -> str:
        """Return the peer address of the leader if the leader has confirmed it recently, else an empty string."""
        return self._leader if now - self._confirmed_at <= _LOST_AFTER_S else ""

    @property
    def believed(self) -> str:
        """The peer address to which this node sends requests, confirmed or not; empty if there is none."""
        return self._leader

    def on_leader_hint(self, address: str, now: float) -> None:
        """Use the leader that another node has named."""
        self._leader, self._heard_at = address, now

    def on_leader(self, address: str, now: float) -> None:
        """Use the leader that this node knows as a voter."""
        self.on_leader_hint(address, now)
        self._on_confirmed(now)
        self._leader_since = self._next_number
        for request in self._request_by_number.values():
            request.send_at = min(request.send_at, now)

    def silence(self, now: float) -> float:
        """Return the time since a node has last named a leader, in seconds."""
        return now - self._heard_at

    def start_heartbeats(self, now: float) -> None:
        """Start to send heartbeats, without a lease: this incarnation of the node has just been registered."""
        self.lease.forget()
        self._heartbeat_at = min(self._heartbeat_at, now)

    def stop_heartbeats(self) -> None:
        """Stop sending heartbeats and drop the lease: this node is not registered any more."""
        self.lease.forget()
        self._heartbeat_at = self._unanswered_since = inf

    def request(self, command: tuple[Any, ...], now: float, *, persists: bool = False) -> None:
        """Send a command until it is decided, or until it succeeds if it `persists`. Duplicates are ignored."""
        if all(request.command != command for request in self._request_by_number.values()):
            self._request_by_number[self._number()] = _Request(command, now, persists)

    def next_deadline(self) -> float:
        """Return when to call `tick` next."""
        if not self._request_by_number:
            return self._heartbeat_at
        return min(self._heartbeat_at, *(request.send_at for request in self._request_by_number.values()))

    def tick(self, now: float) -> None:
        """Send the heartbeat and the requests that are due."""
        if self._heartbeat_at <= now:
            self._heartbeat_at = now + HEARTBEAT_EVERY_S
            if now - self._heard_at > _LOST_AFTER_S:
                self._leader = ""
            number = self._number()
            self.lease.on_sent(number, now)
            self._unanswered_since = min(self._unanswered_since, now)
            unanswered_ms = round(1000 * (now - self._unanswered_since))
            self._send(Heartbeat(*BLANK, number, replicas_max=self.replicas_max, unanswered_ms=unanswered_ms))
            if self._leader and self._report_at <= now and (reports := self.reports(now)):
                self._report_at = now + _REPORT_EVERY_S
                self._outbox += [(self._leader, report) for report in reports]
        for number, request in self._request_by_number.items():
            if request.send_at <= now:
                request.send_at = now + self._rng.uniform(_REPEAT_AFTER_S / 2, _REPEAT_AFTER_S)
                if now - self._heard_at > _LOST_AFTER_S:
                    self._leader = ""
                self._send(MetaRequest(*BLANK, number, request.command, self.has_replicas))

    def receive(self, message: MetaReply | HeartbeatReply, source: str, now: float) -> list[RequestCompleted]:
        """Handle a reply from the node with peer address `source`; return the requests that it decides."""
        if isinstance(message, HeartbeatReply):
            self._on_heartbeat_reply(message, source, now)
            return []
        is_decided = message.outcome not in _UNDECIDED
        has_changed = self._follow(message.leader, source, now, is_certain=is_decided)
        request = self._request_by_number.get(message.number)
        if request is None:
            return []
        if not is_decided:
            if has_changed:
                request.send_at = now + _FOLLOW_AFTER_S
            return []
        completed = RequestCompleted(request.command, Result(_outcome(message.outcome), message.value, message.text))
        if message.outcome == Outcome.DONE or not request.persists:
            del self._request_by_number[message.number]
        else:
            request.send_at = now + self._rng.uniform(SLOW_RETRY_S / 2, SLOW_RETRY_S)
        return [completed]

    def _on_heartbeat_reply(self, message: HeartbeatReply, source: str, now: float) -> None:
        if message.is_granted:
            self.lease.on_granted(message.number, message.table_version)
            self.voters_behind = message.voters_behind
        if not message.number:  # not a reply: a new leader announces itself
            self._leader_since = self._next_number
        elif message.number <= self._leader_since:  # may be a late reply of the previous leader
            return
        if self._follow(message.leader, source, now):
            self._heartbeat_at = min(self._heartbeat_at, now + _FOLLOW_AFTER_S)
            for request in self._request_by_number.values():
                request.send_at = min(request.send_at, now + _FOLLOW_AFTER_S)

    def _follow(self, leader: str, source: str, now: float, *, is_certain: bool = False) -> bool:
        """Use the leader that a reply names, or drop the present one if it does not lead; return whether it changed."""
        if not leader:
            has_changed = bool(source) and self._leader == source
            self._leader = "" if has_changed else self._leader
            return has_changed
        if leader == source or is_certain:
            self._on_confirmed(now)
        has_changed = leader != self._leader
        self._leader, self._heard_at = leader, now
        return has_changed

    def _on_confirmed(self, now: float) -> None:
        """Record a message of the leader itself."""
        if now - self._unanswered_since > ANSWERED_WITHIN_S:  # the last heartbeat gets no lease, and the next one can
            self._heartbeat_at = min(self._heartbeat_at, now + _FOLLOW_AFTER_S)
        self._confirmed_at, self._unanswered_since = now, inf

    def withdraw(self, command: tuple[Any, ...]) -> None:
        """Stop sending a command. It may still be applied."""
        for number in [number for number, request in self._request_by_number.items() if request.command == command]:
            del self._request_by_number[number]

    def forget_requests(self) -> None:
        """Stop sending all requests."""
        self._request_by_number.clear()

    def drain(self) -> list[ToPeer]:
        """Return and clear the (peer address, message) pairs to send."""
        outbox, self._outbox = self._outbox, []
        return outbox

    def _number(self) -> int:
        self._next_number += 1
        return self._next_number

    def _send(self, message: PeerMessage) -> None:
        addresses = [self._leader] if self._leader else list(self._addresses())
        if addresses:
            self._outbox.append((self._rng.choice(addresses), message))


def _outcome(number: int) -> Outcome:
    return Outcome(number) if number in Outcome._value2member_map_ else Outcome.MALFORMED
