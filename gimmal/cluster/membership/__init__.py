"""Membership and failure detection: SWIM with the Lifeguard extensions, without I/O.

Start with `machine`, the protocol of one node; `docs/internals/membership.md` has its measurements. `parameters`
has the timeouts. `prober` sends pings and measures the health of this node, `suspicion` times accusations, and
`dissemination` spreads `rumor`s by gossip.
"""

from gimmal.cluster.membership.machine import (
    Event,
    MemberAlive,
    MemberDead,
    MemberJoined,
    Membership,
    MemberSuspected,
    NewerIncarnationSeen,
)
from gimmal.cluster.membership.members import Member
from gimmal.cluster.membership.parameters import MembershipParameters
from gimmal.cluster.membership.rumor import Profile, Rumor, State

__all__ = [
    "Event",
    "Member",
    "MemberAlive",
    "MemberDead",
    "MemberJoined",
    "MemberSuspected",
    "Membership",
    "MembershipParameters",
    "NewerIncarnationSeen",
    "Profile",
    "Rumor",
    "State",
]
