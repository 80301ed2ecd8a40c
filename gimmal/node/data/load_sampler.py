"""Finds the busiest keys, queues, channels and hash tags of a node, for `gimmal top`.

A client sends `FetchLoad` to start a *sample*, which counts the node's operations for the requested duration. When that
duration is over, the node replies with the counts. Each connection has its own sample, which is discarded if the
connection closes. Without a sample, nothing is counted and nothing is stored.

Each key, member or message in a command counts as one operation. A batch therefore counts as much as the single calls
that it replaces.
"""

import math
from typing import Final

from gimmal.hashing import hash_tag
from gimmal.store import channels
from gimmal.store.queues import commands as queues
from gimmal.store.queues.shard_keys import queue_of
from gimmal.store.transactions.steps import ORDER, REPORT
from gimmal.types import Command, Operation
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS, steps_of
from gimmal.wire.messages import NameKind

_NAME_KIND_BY_COMMAND_FAMILY: Final = {queues.PART: NameKind.QUEUE, channels.PART: NameKind.CHANNEL}
# Steps that the client library adds to a transaction, and the application has not asked for.
_INTERNAL_STEP_CODES: Final = (ORDER, REPORT)


class LoadSample:
    """Counts the operations during one period, and finds the busiest keys, queues and channels in bounded memory.

    The sample keeps a count for each name, such as a key. To bound its memory, it uses the algorithm of Misra and Gries
    ("Finding repeated elements", 1982). When there are too many names, all counts are lowered by the median count. The
    names whose count reaches zero are removed, and `dropped` says how many were removed. As a result, a count is never
    too high. It may be too low, by at most the fraction 2 / `limits.SAMPLED_NAMES_MAX` of all operations.

    Keys, queues, channels and hash tags are counted separately. Otherwise a large number of keys would also lower the
    counts of queues. A queue has a count for each of its shards, so these errors would add up in the queue's total.
    """

    def __init__(self, starts_at_s: float, ends_at_s: float) -> None:
        self.starts_at_s = starts_at_s
        self.ends_at_s = ends_at_s
        self.operations = 0
        self.dropped = 0
        self._counts: dict[NameKind, dict[bytes, int]] = {kind: {} for kind in NameKind}

    def rows(self) -> tuple[tuple[int, bytes, int], ...]:
        """Return (kind, name, count) for each name that has not been dropped."""
        return tuple((int(kind), *row) for kind, counts in self._counts.items() for row in counts.items())

    def add_command(self, command: Command) -> None:
        spec = COMMANDS[command[0]]
        if spec.has_steps:
            for step in steps_of(command):
                if step[0] not in _INTERNAL_STEP_CODES:
                    self.add_command(step)
        elif spec.has_one_key:
            self.add(_NAME_KIND_BY_COMMAND_FAMILY.get(spec.part, NameKind.KEY), command[1], spec.step_count(command))
        elif keys := spec.keys(command):
            for key in keys:
                self.add(NameKind.KEY, key, 1)
        else:
            self.operations += 1

    def add(self, kind: NameKind, key: bytes, operations: int) -> None:
        """Count operations on a key, a channel or the key of a queue's shard."""
        self.operations += operations
        self._count_name(kind, key, operations)
        # The key of each shard has a tag, which matters only if it comes from the name of the queue.
        if tag := hash_tag(queue_of(key) if kind is NameKind.QUEUE else key):
            self._count_name(NameKind.TAG, b"{%b}" % tag, operations)

    def _count_name(self, kind: NameKind, key: bytes, operations: int) -> None:
        counts = self._counts[kind]
        counts[key] = counts.get(key, 0) + operations
        if len(counts) > limits.SAMPLED_NAMES_MAX:
            median = sorted(counts.values())[len(counts) // 2]
            self._counts[kind] = {name: count - median for name, count in counts.items() if count > median}
            self.dropped += len(counts) - len(self._counts[kind])


class LoadSampler:
    """Counts a node's operations for `gimmal top`, in one `LoadSample` for each connection that has requested a sample.

    Times are seconds of a monotonic clock.
    """

    def __init__(self) -> None:
        self.samples: Final[dict[bytes, LoadSample]] = {}

    def start(self, peer: bytes, duration_s: float, now_s: float) -> bool:
        """Start a sample for a connection, unless it already has a sample. Return False if too many are running."""
        if peer not in self.samples and len(self.samples) < limits.SAMPLES_MAX:
            self.samples[peer] = LoadSample(now_s, now_s + duration_s)
        return peer in self.samples

    def on_operations(self, operations: tuple[Operation, ...]) -> None:
        """Count the operations of a request."""
        for sample in self.samples.values():
            for _, _, _, _, _, command in operations:
                sample.add_command(command)

    def on_direct_read(self, command: Command) -> None:
        """Count a read that the read port has answered."""
        for sample in self.samples.values():
            sample.add_command(command)

    def on_connection_ended(self, peer: bytes) -> None:
        self.samples.pop(peer, None)

    def next_deadline(self) -> float:
        return min([sample.ends_at_s for sample in self.samples.values()], default=math.inf)

    def take_finished(self, now_s: float) -> list[tuple[bytes, LoadSample]]:
        """Return and forget the samples whose time is over, each with its connection."""
        finished = [peer for peer, sample in self.samples.items() if sample.ends_at_s <= now_s]
        return [(peer, self.samples.pop(peer)) for peer in finished]
