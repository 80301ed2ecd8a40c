"""The timeouts and limits of failure detection. The simulator and `docs/internals/membership.md` use these defaults.

All nodes of a cluster should use the same values. The comments name the corresponding settings of HashiCorp memberlist.
"""

from dataclasses import dataclass
from math import ceil, log10


@dataclass(frozen=True, slots=True)
class MembershipParameters:
    """Timeouts in seconds, and limits."""

    probe_interval_s: float = 0.5
    """The interval between two probes, times (health score + 1). memberlist: ProbeInterval.

    Shorter detects failures earlier, and costs 2 / interval messages per node and second. If it is too short, a pause
    of the interpreter looks like a failure.
    """

    probe_timeout_s: float = 0.2
    """How long to wait for the reply to a ping, times (health score + 1), before helpers are asked. ProbeTimeout.

    It should be longer than the slowest normal round trip, and shorter than half the interval, so that helpers can
    reply in time. A `tick` that is later than this counts as a pause of this node.
    """

    indirect_probes: int = 3
    """The number of helpers per probe.

    IndirectChecks. More tolerate more lost messages, and cost four messages each.
    """

    suspicion_factor: float = 3.0
    """The shortest suspicion lasts factor * max(1, log10 n) * `probe_interval_s`. SuspicionMult.

    Smaller causes false deaths, because refutations arrive too late. Larger delays the detection.
    """

    suspicion_stretch: float = 4.0
    """A suspicion with one accuser lasts this many times the shortest one. SuspicionMaxTimeoutMult.

    Larger helps if a single node is slow and accuses others.
    """

    confirmations: int = 3
    """The number of further accusers after which a suspicion has its shortest duration; fewer in a small cluster.

    With fewer, the cluster depends more on each accuser, which may be the slow node itself.
    """

    accuser_pings: int = 3
    """How often an accuser pings a member, one probe interval apart, before it declares it dead.

    More prevent a false death if refutations are lost. All of them should fit into the shortest suspicion.
    """

    observer_pings: int = 5
    """The same for nodes that know of the suspicion only from rumors, after the time at which the accusers decide.

    There are many such nodes, so each must be wrong more rarely. More delay the detection only if all accusers fail.
    """

    gossip_interval_s: float = 0.2
    """The interval of gossip, while there are rumors.

    GossipInterval. Shorter spreads rumors faster, in more messages.
    """

    gossip_fanout: int = 3
    """The number of random receivers per interval. GossipNodes. More spread rumors faster, at a proportional cost."""

    retransmission_factor: int = 3
    """Each node sends a rumor factor * ceil(log10(n + 1)) times, in gossip and in other messages. RetransmitMult.

    A node misses a rumor with a probability of about e^-(that number).
    """

    rumor_bytes_max: int = 1_200
    """The size of the rumors in one message, so that it fits into one packet. Smaller delays rumors under churn."""

    sync_interval_s: float = 30.0
    """The average interval in which a node compares its whole view with another node's. PushPullInterval.

    Shorter repairs missed rumors earlier. Under churn, most comparisons find a difference and cost two views.
    """

    dead_ping_interval_s: float = 2.0
    """The interval in which one dead member is pinged, so that the halves of a healed partition find each other."""

    health_max: int = 8
    """The highest health score. AwarenessMaxMultiplier. If it is too high, a slow node detects no failures."""

    health_interval_s: float = 1.0
    """The shortest interval between two reports of a node's own health. Each report is a rumor to all nodes."""

    def min_suspicion_s(self, size: int) -> float:
        """Return the shortest duration of a suspicion in a cluster of `size` members."""
        return self.suspicion_factor * max(1.0, log10(max(size, 1))) * self.probe_interval_s

    def retransmissions(self, size: int) -> int:
        """Return how often each node sends a rumor in a cluster of `size` members."""
        return self.retransmission_factor * ceil(log10(size + 1))
