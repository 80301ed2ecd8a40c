"""Rumors, the gossiped claims that a node is alive, suspected or dead, and their precedence (SWIM, section 4.2).

A rumor has an `incarnation`, which the meta group assigns when a node registers, and a `refutation`, which only the
node itself raises. The higher (incarnation, refutation, state) wins. So a new incarnation overrides all earlier rumors,
a node refutes a suspicion with a higher refutation, and under the same refutation the worse state wins. This order is
total: nodes that have received the same rumors have the same view. SWIM itself uses one number for both.

The `Profile` is fixed for an incarnation, and the health score for a refutation. Rumors from the wire are validated:
`read_rumor` returns None for a malformed one.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

from gimmal.cluster.table import WEIGHT, Addresses
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.schema import NAME

REFUTATION_MAX: Final = 2**53
"""The highest refutation. No real node reaches it, and accusations with it are malformed: they could not be refuted."""


class State(IntEnum):
    """The state of a member. The order matters: of two rumors with equal numbers, the higher state wins."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


_STATES: Final = tuple(State)


class Profile(NamedTuple):
    """The properties of a node that are fixed for one incarnation.

    `peer` is the address for other nodes, as `host:port`. `networks` are (name, addresses) pairs, as in the cluster
    table.
    """

    peer: str
    zone: str
    weight: int
    networks: tuple[tuple[str, Addresses], ...]


class Rumor(NamedTuple):
    """The state of a member, as one node reports it to others.

    - `accuser`: the member that has suspected it or declared it dead; empty if it is alive.
    - `health`: the member's own health score (0: healthy).
    - `profile`: None if the receivers should know it already.
    """

    name: str
    incarnation: int
    refutation: int
    state: State
    accuser: str
    health: int
    profile: Profile | None


def rank(rumor: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return (incarnation, refutation, state) of a `Rumor`, its tuple on the wire, or a `Member`. The higher wins."""
    return rumor[1:4]


def read_rumor(tree: tuple[Any, ...]) -> Rumor | None:
    """Return the rumor in a tuple from the wire, or None if it is malformed.

    The codec has checked the number of fields, and all types except the profile (`wire.peer_messages.RUMORS`).
    """
    name, incarnation, refutation, state, accuser, health, profile = tree
    if not name or incarnation > limits.INDEX_MAX or state >= len(_STATES):
        return None
    if refutation > REFUTATION_MAX or (state and refutation == REFUTATION_MAX):
        return None
    try:
        known = None if profile is None else _read_profile(profile)
    except (ValueError, TypeError):
        return None
    return Rumor(name, incarnation, refutation, _STATES[state], accuser, health, known)


def _read_profile(tree: tuple[Any, ...]) -> Profile:
    peer, zone, weight, trees = tree
    if not (
        NAME.accepts(peer)
        and NAME.accepts(zone)
        and WEIGHT.accepts(weight)
        and type(trees) is tuple
        and len(trees) <= limits.NETWORKS_MAX
    ):
        raise ValueError("not a profile")
    networks = tuple((name, Addresses(*addresses)) for name, addresses in trees)
    if not all(NAME.accepts(name) and all(map(NAME.accepts, addresses)) for name, addresses in networks):
        raise ValueError("not networks")
    if len(pack_tree(networks)) > limits.REGISTRATION_BYTES_MAX:
        raise ValueError("more addresses than a node can have registered")
    return Profile(peer, zone, weight, networks)
