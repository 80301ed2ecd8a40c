"""Limits the committed entries that the logs of a node keep for followers that are behind.

Together, the logs keep up to `bytes_max` of committed entries. Above that limit, the longest log drops the older half
of its committed entries. The longest log is chosen so that one busy partition cannot push out the entries of the other
partitions. A follower that needs a dropped entry has to receive a snapshot.

While a follower is catching up, its partition's log keeps all entries that the follower needs. These logs get extra
room: together they may use another `bytes_max`, plus half the size of their partitions. Half is enough, because writes
are throttled to half of the follower's speed. For example, while a snapshot of 100 MB is sent, clients can add 50 MB to
the log. If these logs exceed the extra room too, the longest of them is compacted anyway, and its followers start again
with a new snapshot.
"""

from collections.abc import Collection

from gimmal.replication.catch_up.tracker import CatchUp
from gimmal.replication.log import LogMemory
from gimmal.replication.parameters import RECEIVED_PER_WRITTEN
from gimmal.replication.replica import Replica


class LogRetention:
    """Keeps the total size of a node's logs within the limits.

    `memory` is the counter of that size. All logs share it, and each log updates it when its entries change.
    """

    def __init__(self, bytes_max: int) -> None:
        self.memory = LogMemory()
        self._bytes_max = bytes_max

    def is_exceeded(self, uncommitted_bytes: int) -> bool:
        """Return whether the committed entries of all logs exceed `bytes_max`, so that `shorten` should be called.

        `uncommitted_bytes` is the size of the uncommitted entries of this node's leaders, which do not count.
        """
        return self.memory.size_bytes - uncommitted_bytes > self._bytes_max

    def shorten(self, replicas: Collection[Replica], catch_ups: Collection[CatchUp], uncommitted_bytes: int) -> None:
        """Drop old committed entries from the logs of `replicas` until the logs are within the limits.

        `catch_ups` has the followers that are catching up, whose entries are kept as long as the limits allow.
        `uncommitted_bytes` is the size of the uncommitted entries of this node's leaders, which do not count.
        """
        needed = _furthest_behind(catch_ups)
        for replica, catch_up in needed.items():
            replica.log.compact(min(_middle_committed_seq(replica), catch_up.needs_after))
        while True:
            needed_bytes = sum([_committed_bytes(replica) for replica in needed])
            self._halve_longest(replicas, needed, uncommitted_bytes + needed_bytes + self._bytes_max)
            written_bytes = sum([catch_up.state_bytes for catch_up in needed.values()]) // RECEIVED_PER_WRITTEN
            if not needed or self.memory.size_bytes <= uncommitted_bytes + 2 * self._bytes_max + written_bytes:
                return
            longest = max(needed, key=_log_bytes)
            if longest.log.base < needed[longest].needs_after <= longest.commit:
                longest.log.compact(needed[longest].needs_after)
            else:
                del needed[longest]

    def _halve_longest(self, replicas: Collection[Replica], spared: Collection[Replica], bytes_max: int) -> None:
        """Shorten logs until all logs together have at most `bytes_max`, or no more entries can be dropped.

        Each step drops the older half of the committed entries of the longest log. The logs of the replicas in `spared`
        count towards the total, but are not shortened.
        """
        while self.memory.size_bytes > bytes_max:
            candidates = [one for one in replicas if one.commit > one.log.base and one not in spared]
            if not candidates:
                return
            longest = max(candidates, key=_log_bytes)
            longest.log.compact(_middle_committed_seq(longest))


def _furthest_behind(catch_ups: Collection[CatchUp]) -> dict[Replica, CatchUp]:
    """Return, for each replica, the catch-up of the follower that is furthest behind.

    A follower is ignored if the log has already lost entries that it needs.
    """
    found: dict[Replica, CatchUp] = {}
    for catch_up in catch_ups:
        replica = catch_up.replica
        if replica.log.base <= catch_up.needs_after <= found.get(replica, catch_up).needs_after:
            found[replica] = catch_up
    return found


def _middle_committed_seq(replica: Replica) -> int:
    return (replica.log.base + replica.commit + 1) // 2


def _log_bytes(replica: Replica) -> int:
    return replica.log.size_bytes


def _committed_bytes(replica: Replica) -> int:
    return replica.log.size_bytes - replica.log.bytes_behind(replica.commit)
