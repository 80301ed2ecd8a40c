"""Gossip: chooses which membership updates (*rumors*) each outgoing message carries, as in SWIM (section 4.1).

Each node sends each rumor a bounded number of times, and the least sent rumors first. Nodes that miss one get it when
they compare their whole views (`machine`). Gossip may repeat a rumor to the same node; other messages do not, because
they go to one node many times in a row.

A newer rumor about a member replaces older ones. Only accusations by different members coexist, because each shortens
the suspicion. Rumors per message are limited in bytes, but a single rumor may exceed the limit.

Each message with rumors to a member that is believed suspected or dead says so first, so that the member can refute as
early as possible ("buddy system" in Lifeguard). The two halves of a healed partition find each other in the same way. A
node that receives such a rumor about itself in a ping or in gossip replies with its own state each time.
"""

from operator import attrgetter

from gimmal.cluster.membership.members import Members
from gimmal.cluster.membership.parameters import MembershipParameters
from gimmal.cluster.membership.rumor import Rumor, State
from gimmal.wire.codec import pack_tree
from gimmal.wire.peer_messages import BLANK, Ack, Gossip, Nack, Ping, PingRequest, ToPeer, View, ViewDigest


class _Queued:
    """A rumor with its size, how often it was sent, and its receivers."""

    __slots__ = ("receivers", "rumor", "sent", "size_bytes")

    def __init__(self, rumor: Rumor) -> None:
        self.rumor = rumor
        self.size_bytes = len(pack_tree(rumor))
        self.sent = 0
        self.receivers: list[str] = []


_sent = attrgetter("sent")


class Dissemination:
    """The queue of the rumors to send."""

    __slots__ = ("_bytes_max", "_queued")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._queued: dict[str, list[_Queued]] = {}  # by member; no list is empty

    def __bool__(self) -> bool:
        return bool(self._queued)

    def __len__(self) -> int:
        return sum(map(len, self._queued.values()))

    def add(self, rumor: Rumor) -> None:
        """Queue a rumor in place of older ones about the same member.

        The profile of a replaced rumor moves to the new one if both are about the same incarnation.
        """
        before = self._queued.get(rumor.name, ())
        if rumor.profile is None:
            for queued in before:
                if queued.rumor.profile is not None and queued.rumor.incarnation == rumor.incarnation:
                    rumor = rumor._replace(profile=queued.rumor.profile)
        kept = [queued for queued in before if _stand_side_by_side(queued.rumor, rumor)]
        self._queued[rumor.name] = [_Queued(rumor), *kept]

    def take(self, receiver: str, max_sends: int, *, may_repeat: bool) -> tuple[Rumor, ...]:
        """Return the rumors for one message, and count them as sent.

        `max_sends` limits how often each rumor is sent in total. `may_repeat` allows rumors that `receiver` has been
        sent.
        """
        waiting = [
            queued
            for group in self._queued.values()
            for queued in group
            if may_repeat or receiver not in queued.receivers
        ]
        if sum([queued.size_bytes for queued in waiting]) > self._bytes_max:
            waiting.sort(key=_sent)
            waiting = self._fitting(waiting)
        for queued in waiting:
            queued.sent += 1
            queued.receivers.append(receiver)
            if queued.sent >= max_sends:
                self._forget(queued)
        return tuple([queued.rumor for queued in waiting])

    def _fitting(self, waiting: list[_Queued]) -> list[_Queued]:
        """Return the first rumor, and further ones that fit into the limit."""
        chosen = waiting[:1]
        room = self._bytes_max - waiting[0].size_bytes
        for queued in waiting[1:]:
            if room <= 0:
                break
            if queued.size_bytes <= room:
                chosen.append(queued)
                room -= queued.size_bytes
        return chosen

    def _forget(self, queued: _Queued) -> None:
        group = self._queued[queued.rumor.name]
        group.remove(queued)
        if not group:
            del self._queued[queued.rumor.name]


def _stand_side_by_side(one: Rumor, other: Rumor) -> bool:
    """Return whether two rumors are accusations by different members in the same suspicion."""
    is_same_version = (one.incarnation, one.refutation) == (other.incarnation, other.refutation)
    return one.state is other.state is State.SUSPECT and is_same_version and one.accuser != other.accuser


UNAWAITED = 0
"""The number of a ping whose reply is ignored."""


class Outbox:
    """The outgoing messages of one node, and the queue of its rumors."""

    __slots__ = ("_members", "_messages", "_parameters", "rumors")

    def __init__(self, members: Members, parameters: MembershipParameters) -> None:
        self._members = members
        self._parameters = parameters
        self.rumors = Dissemination(parameters.rumor_bytes_max)
        self._messages: list[ToPeer] = []

    def drain(self) -> list[ToPeer]:
        """Return and clear the (member, message) pairs to send."""
        outbox, self._messages = self._messages, []
        return outbox

    def ping(self, name: str, number: int) -> None:
        self._messages.append((name, Ping(*BLANK, number, name, self._rumors_for(name))))

    def ping_request(self, name: str, number: int, target: str) -> None:
        """Ask `name` to ping `target`."""
        self._messages.append((name, PingRequest(*BLANK, number, target, self._rumors_for(name))))

    def ack(self, name: str, number: int, *, with_own: bool = False) -> None:
        """Reply to a ping of `name`, or report that the target of its ping request has replied."""
        self._messages.append((name, Ack(*BLANK, number, self._rumors_for(name, with_own=with_own))))

    def nack(self, name: str, number: int) -> None:
        """Report to `name` that the target of its ping request has not replied in time."""
        self._messages.append((name, Nack(*BLANK, number)))

    def gossip(self, name: str, *, with_own: bool = False) -> None:
        """Send the queued rumors to a member, if there are any."""
        rumors = self._rumors_for(name, with_own=with_own, may_repeat=True)
        if rumors:
            self._messages.append((name, Gossip(*BLANK, rumors)))

    def view_digest(self, name: str) -> None:
        """Send the digest of this node's view, so that the receiver can compare it with its own."""
        self._messages.append((name, ViewDigest(*BLANK, self._members.digest())))

    def view(self, name: str, rumors: tuple[Rumor, ...], *, is_answer: bool) -> None:
        """Send a whole view, or the part that the receiver lacks."""
        self._messages.append((name, View(*BLANK, is_answer, rumors)))

    def _rumors_for(self, name: str, *, with_own: bool = False, may_repeat: bool = False) -> tuple[Rumor, ...]:
        rumors: tuple[Rumor, ...] = ()
        if self.rumors:
            max_sends = self._parameters.retransmissions(len(self._members.all))
            rumors = self.rumors.take(name, max_sends, may_repeat=may_repeat)
        member = self._members.all.get(name)
        if member is not None and member.state is not State.ALIVE:
            rumors = (member.rumor(with_profile=False), *rumors)
        if with_own:
            rumors = (self._members.own.rumor(with_profile=False), *rumors)
        return rumors
