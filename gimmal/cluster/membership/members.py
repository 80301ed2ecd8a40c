"""One node's membership list: whether each member is alive, suspected or dead, and which one to probe next.

Members are probed in a random order that is shuffled after each round, and new ones are inserted at a random position.
This bounds the time until a member is probed (SWIM, section 4.3).

Invariants: `reachable` has all other members that are not dead and have a known address, and `dead` the dead ones. Only
the cluster table decides which members are removed.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

from gimmal.cluster.membership.rumor import Profile, Rumor, State

if TYPE_CHECKING:
    from random import Random


class Member(NamedTuple):
    """The state of one member. The first four fields are those of a `Rumor`, and decide which one is believed.

    `health` is the last health score that the member has reported. `profile` is None until it is known.
    """

    name: str
    incarnation: int
    refutation: int
    state: State
    health: int
    profile: Profile | None

    @property
    def is_reachable(self) -> bool:
        """Whether messages to the member make sense."""
        return self.profile is not None and self.state is not State.DEAD

    def rumor(self, accuser: str = "", *, with_profile: bool) -> Rumor:
        """Return this state as a rumor."""
        name, incarnation, refutation, state, health, profile = self
        return Rumor(name, incarnation, refutation, state, accuser, health, profile if with_profile else None)


class Members:
    """The view of the node `own.name`."""

    __slots__ = ("_by_name", "_cursor", "_digest", "_own_name", "_rng", "all", "dead", "reachable")

    def __init__(self, own: Member, rng: "Random") -> None:
        self._own_name = own.name
        self._rng = rng
        self._by_name = {own.name: own}
        self.all: Mapping[str, Member] = self._by_name
        self.reachable: list[str] = []
        self.dead: list[str] = []
        self._cursor = 0  # the position in `reachable` of the next member to probe
        self._digest: bytes | None = None  # cached until the view changes

    @property
    def own(self) -> Member:
        """The state of this node itself."""
        return self._by_name[self._own_name]

    def put(self, member: Member) -> None:
        """Set the state of a member."""
        before = self._by_name.get(member.name)
        self._by_name[member.name] = member
        self._digest = None
        if member.name == self._own_name:
            return
        is_dead = member.state is State.DEAD
        if is_dead is not (before is not None and before.state is State.DEAD):
            (self.dead.append if is_dead else self.dead.remove)(member.name)
        is_reachable = member.is_reachable
        if is_reachable is not (before is not None and before.is_reachable):
            (self._enter if is_reachable else self._leave)(member.name)

    def remove(self, name: str) -> None:
        """Remove another member."""
        member = self._by_name.pop(name)
        self._digest = None
        if member.state is State.DEAD:
            self.dead.remove(name)
        if member.is_reachable:
            self._leave(name)

    def next_to_probe(self) -> str | None:
        """Return the next member to probe, or None if none is reachable."""
        if self._cursor >= len(self.reachable):
            self._rng.shuffle(self.reachable)
            self._cursor = 0
            if not self.reachable:
                return None
        self._cursor += 1
        return self.reachable[self._cursor - 1]

    def some(self, count: int, without: str = "") -> list[str]:
        """Return up to `count` random reachable members, except `without`."""
        # One more is drawn, in case `without` is among them.
        names = self._rng.sample(self.reachable, min(count + 1, len(self.reachable)))
        if without in names:
            names.remove(without)
        return names[:count]

    def some_dead(self) -> str:
        """Return a random dead member. There must be one."""
        return self._rng.choice(self.dead)

    def digest(self) -> bytes:
        """Return an 8-byte hash of the view. It does not cover health scores."""
        if self._digest is None:
            hasher = blake2b(digest_size=8)
            for name in sorted(self._by_name):
                _, incarnation, refutation, state, _, profile = self._by_name[name]
                is_known = profile is not None
                hasher.update(f"{len(name)}:{name},{incarnation},{refutation},{state:d},{is_known:d};".encode())
            self._digest = hasher.digest()
        return self._digest

    def _enter(self, name: str) -> None:
        place = self._rng.randint(0, len(self.reachable))
        self.reachable.insert(place, name)
        if place < self._cursor:
            self._cursor += 1

    def _leave(self, name: str) -> None:
        place = self.reachable.index(name)
        del self.reachable[place]
        if place < self._cursor:
            self._cursor -= 1
