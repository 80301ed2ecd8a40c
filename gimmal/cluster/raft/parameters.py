"""The parameters of Raft, and the cost of larger and smaller values."""

from dataclasses import dataclass, field

from gimmal.cluster.raft.disk_grace import DiskGrace


@dataclass(frozen=True, slots=True)
class RaftParameters:
    """Timeouts in seconds, and limits for messages and the log.

    - `heartbeat_s`: the interval of the leader's heartbeats. Shorter costs messages at rest. It must fit several times
      into `election_timeout_s`, or one lost message starts an election.
    - `election_timeout_s`: a voter starts an election after one to two times this without heartbeats, and a leader
      steps down after this time without replies from a quorum. Longer delays the failover; shorter causes elections
      when healthy nodes pause.
    - `entries_per_append_max`, `append_bytes_max`: limits for one AppendEntries. A single entry may be larger.
    - `in_flight_max`: unacknowledged messages with entries per follower. More take memory; fewer cause stalls.
    - `entries_kept`: entries kept before the snapshot, so that slow followers need no snapshot.
    - `disk_grace`: extends the election timeout while the disk is slow.
    """

    heartbeat_s: float = 0.15
    election_timeout_s: float = 0.75
    entries_per_append_max: int = 64
    append_bytes_max: int = 128 * 1024
    in_flight_max: int = 16
    entries_kept: int = 64
    disk_grace: DiskGrace = field(default_factory=DiskGrace)
