"""Decides how long a consumer polls a shard of a queue before it goes on to the others.

A shard whose leader is down must not delay the rest. So one that does not reply in time is *silent*, and polls skip
it for a while. But it may only be slow, for example with large messages on a narrow link. Each poll that is given up
then makes it grant and send messages in vain. So the timeouts of silent shards double when one of them delivers after
all, and then follow the time that their replies take.
"""

from collections.abc import Collection, Iterable
from typing import Final

_TIMEOUT_S: Final = 0.5
_SKIPPED_S: Final = 5.0


class SilentShards:
    """The shards of one queue that have been late. Times are monotonic seconds.

    Consumers in several threads share it without a lock. An update that is lost costs one more poll.
    """

    def __init__(self) -> None:
        self._skipped_until: dict[int, float] = {}  # from a late reply until the shard replies in time, or delivers
        self._timeout_s: dict[int, float] = {}

    def is_skipped(self, shard: int, now: float) -> bool:
        """Return whether polls leave a shard out."""
        return self._skipped_until.get(shard, 0.0) > now

    def timeout_s(self, shards: Iterable[int]) -> float:
        """Return how long to wait for a poll of some shards."""
        return max([_TIMEOUT_S, *(self._timeout_s.get(shard, 0.0) for shard in shards)])

    def on_late(self, shards: Iterable[int], now: float) -> None:
        """Skip shards that have not replied to a poll in time."""
        self._skipped_until.update(dict.fromkeys(shards, now + _SKIPPED_S))

    def on_polled(self, shards: Iterable[int], took_s: float) -> None:
        """Process a poll to which all its shards have replied in time."""
        for shard in shards:
            self._skipped_until.pop(shard, None)
            self._timeout_s[shard] = min(2 * took_s, _SKIPPED_S)

    def on_delivered(self, shards: Collection[int]) -> None:
        """Process that shards have replied with messages. A silent one among them was only slow."""
        if any(shard in self._skipped_until for shard in shards):
            silent = list(self._skipped_until)
            self._timeout_s.update({shard: min(2 * self.timeout_s([shard]), _SKIPPED_S) for shard in silent})
            for shard in shards:
                self._skipped_until.pop(shard, None)
