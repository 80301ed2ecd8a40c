"""Detects lost consumers: clients with messages in flight whose process or connection has ended.

Clients send keepalives every second to the leader and to the other replicas. A client is alive while the connection of
its keepalives is open, even if it is too busy to send any. It is lost if it does not reconnect within `RECONNECT_S`, or
without a connection after `CLIENT_SILENCE_S` (5 s) without a keepalive. The leader redelivers the messages of a lost
client, and counts a lost consumer for each, to detect poison messages. It counts none if the client has announced its
exit with `Disconnect`.

A new leader knows from the replicated state which clients have messages in flight, and gives them another 5 s. If they
remain silent, their messages are redelivered without a failure, as the failover may have been the cause. After a
planned transfer of up to 1 s, the silence that the old leader has observed counts (`silences`, `on_last_seen`).

A new leader does not wait that long for a client of which it knows more:

- As a follower, it has seen the connection of the client end. The time to reconnect then counts from that end. A live
  client does not close that connection, also while it is idle.
- The client has ended before a local store was closed (`ClosedStore`). Its messages are redelivered at once, and count
  a lost consumer unless the client has closed cleanly.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

from gimmal.node.leader.timers import SWEEP_FROM, Timers
from gimmal.store.queues import Queues
from gimmal.wire import limits

_LOOK_AHEAD_S: Final = 1.0
"""A check includes all clients due within this time: thousands of clients cause few wake-ups."""

_CHECK_INTERVAL_S: Final = 1.0
"""Longest interval between checks while clients are watched. A later check reveals that the node was suspended."""

_INTERRUPTION_S: Final = 1.0
"""A check that is later by this much means that the node did not run in between."""

RECONNECT_S: Final = 1.5
"""Clients reconnect after 0.2 to 0.4 s, and then send a keepalive at once."""

_KEEPS_ENDS_S: Final = 10.0
"""How long a follower remembers the end of a connection. That is longer than a failover takes."""

_NOTICED_WITHIN_S: Final = RECONNECT_S + 1.5
"""A leader that still writes this long after a follower saw a connection end has not lost that client."""

_TRANSFER_S: Final = 1.0
"""Older `silences` may be from a failed transfer, after which their sender has got more keepalives."""

_GRACE_INTERVAL_S: Final = 0.25
_GRACE_CHECKS: Final = 6
"""After an interruption, no client is lost for 6 checks (1.5 s), in which the node receives the queued keepalives.

Short pauses extend this time, as it is counted in checks. Another interruption restarts it."""


_Place: TypeAlias = tuple[int, bytes]
"""`(partition, key of a shard)`."""


class _Watch(NamedTuple):
    """A client that may have messages of a shard in flight.

    Its silence is measured from `since_s` at the earliest. If its last keepalive is from before `counts_from_s`, the
    loss counts no failures.
    """

    since_s: float
    counts_from_s: float


class _LastSeen(NamedTuple):
    """The `silences` of a previous leader, as received at `at_s`: (client, milliseconds since its last keepalive)."""

    at_s: float
    epoch: int
    silences: Iterable[tuple[bytes, int]]


class _End(NamedTuple):
    """The end of the connection of a client, at `at_s`. It `is_counted` unless the client has announced it."""

    at_s: float
    is_counted: bool


def _never(client: bytes) -> bool:
    return False


class ConsumerLiveness:
    """The clients with messages in flight. `led` maps each partition that this node leads to its queues.

    Times are in seconds of the node's monotonic clock.
    """

    def __init__(self, led: Mapping[int, Queues]) -> None:
        self._led = led
        self._heard_at_s: dict[bytes, float] = {}
        self._watches: dict[bytes, dict[_Place, _Watch]] = {}  # by client
        # The watched clients that have asked for messages: by (partition, shard), each with its groups.
        self._askers: dict[_Place, dict[bytes, set[bytes]]] = {}
        self._watches_until_sweep = SWEEP_FROM
        self._ended: dict[bytes, None] = {}
        self._connections: dict[bytes, bytes] = {}  # by client: the open connection of its latest keepalive
        self._client_by_connection: dict[bytes, bytes] = {}
        self._disconnected: dict[bytes, float] = {}  # by client: when it is lost unless it reconnects, in this order
        self._ends: dict[bytes, _End] = {}  # by client, until it is heard again; for partitions that are led later
        self._last_seen: dict[int, _LastSeen] = {}  # by partition
        self._checks: Timers[bytes] = Timers()  # by client
        self._checked_at_s = -math.inf
        self._grace_checks = 0
        self._sweep_at_s = -math.inf

    # -- clients --------------------------------------------------------------------------------------------------

    def on_keepalive(self, client: bytes, now_s: float, connection: bytes = b"") -> None:
        """Record a keepalive, also of clients without messages here: this node may lead their queues later.

        `connection` is the one that it came by, if the caller reports its end to `on_connection_ended`.
        """
        if connection and self._connections.get(client) != connection:
            self._forget_connection(connection)
            self._client_by_connection[connection] = client
            self._connections[client] = connection
        self._disconnected.pop(client, None)
        self._ends.pop(client, None)
        if now_s >= self._sweep_at_s:
            self._drop_unused(now_s)
        is_known = client in self._watches or client in self._heard_at_s
        if is_known or len(self._heard_at_s) < limits.CLIENTS_HEARD_MAX:
            self._heard_at_s[client] = now_s

    def _drop_unused(self, now_s: float) -> None:
        """Drop clients that have no messages here and have been silent for `CLIENT_SILENCE_S`."""
        self._sweep_at_s = now_s + limits.CLIENT_SILENCE_S
        self._heard_at_s = {
            client: heard_at_s
            for client, heard_at_s in self._heard_at_s.items()
            if client in self._watches or heard_at_s + limits.CLIENT_SILENCE_S > now_s
        }
        self._ends = {client: end for client, end in self._ends.items() if end.at_s + _KEEPS_ENDS_S > now_s}

    def on_connection_ended(self, connection: bytes, now_s: float) -> None:
        """Expect a client to reconnect, if its keepalives came by this connection."""
        client = self._forget_connection(connection)
        if client in self._watches:
            self._disconnected[client] = now_s + RECONNECT_S
        if client and client not in self._ends:
            self._note_end(client, _End(now_s, is_counted=True))

    def _note_end(self, client: bytes, end: _End) -> None:
        if end.at_s >= self._sweep_at_s:
            self._drop_unused(end.at_s)
        if len(self._ends) < limits.CLIENTS_HEARD_MAX:
            self._ends[client] = end
            if client not in self._watches:
                self._heard_at_s.pop(client, None)  # only a later keepalive shows that it lives

    def _forget_connection(self, connection: bytes) -> bytes:
        """Return the client that has sent its latest keepalive by this connection; empty if there is none."""
        client = self._client_by_connection.pop(connection, b"")
        if self._connections.get(client) != connection:
            return b""
        del self._connections[client]
        return client

    def _last_heard_s(self, client: bytes, now_s: float) -> float:
        return now_s if client in self._connections else self._heard_at_s.get(client, -math.inf)

    def on_disconnect(self, client: bytes, now_s: float) -> None:
        """Expire a client that has closed. Its messages count no failure. Later keepalives of it are ignored."""
        if client in self._watches:
            self._ended[client] = None
            self._checks.set_by(client, now_s)
        self._note_end(client, _End(now_s, is_counted=False))

    def on_consumer(self, client: bytes, partition: int, shard: bytes, now_s: float) -> None:
        """Watch a client that may receive messages of a shard from now on."""
        self._start_checks(now_s)
        self._heard_at_s[client] = now_s
        self._ended.pop(client, None)
        self._ends.pop(client, None)
        self._disconnected.pop(client, None)  # it runs again, and will send a keepalive
        watches, place = self._watches.get(client), (partition, shard)
        if watches is None or place not in watches:
            self._watch(client, place, _Watch(now_s, now_s))

    def on_asked(self, client: bytes, partition: int, shard: bytes, group: bytes) -> None:
        """Count a watched client among the consumers of a group, until it is lost."""
        self._askers.setdefault((partition, shard), {}).setdefault(client, set()).add(group)

    def askers(self, partition: int, shard: bytes, group: bytes) -> list[bytes]:
        """Return the clients that have asked for messages of a group, and are alive."""
        return [client for client, groups in self._askers.get((partition, shard), {}).items() if group in groups]

    def _watch(self, client: bytes, place: _Place, watch: _Watch) -> None:
        self._watches.setdefault(client, {})[place] = watch
        silent_since_s = max(watch.since_s, self._heard_at_s.get(client, -math.inf))
        self._checks.set_by(client, silent_since_s + limits.CLIENT_SILENCE_S)
        self._watches_until_sweep -= 1
        if not self._watches_until_sweep:
            self._sweep_watches()

    def _sweep_watches(self) -> None:
        """Drop the watches of shards that were deleted or have another leader, because their client may never be lost.

        At least as many watches as remain are added before the next time, which spreads the cost.
        """
        self._watches = {
            client: {place: watch for place, watch in watches.items() if self._exists(place)}
            for client, watches in self._watches.items()
        }
        self._askers = {place: clients for place, clients in self._askers.items() if self._exists(place)}
        self._watches_until_sweep = max(SWEEP_FROM, len(self._watches), sum(map(len, self._watches.values())))

    # -- leaders --------------------------------------------------------------------------------------------------

    def on_led(
        self,
        partition: int,
        epoch: int,
        now_s: float,
        *,
        unwritten_s: float = 0.0,
        has_ended: Callable[[bytes], bool] = _never,
        has_closed: Callable[[bytes], bool] = _never,
    ) -> None:
        """Watch the clients with messages in flight in a partition that this node leads from now on.

        The last entry of the previous leader is `unwritten_s` old at least. The functions are those of `ClosedStore`.
        """
        self._start_checks(now_s)
        last_seen, written_at_s = self._last_seen.pop(partition, None), now_s - unwritten_s
        since_s: dict[bytes, float] = {}
        if last_seen is not None and epoch <= last_seen.epoch + 1 and now_s < last_seen.at_s + limits.CLIENT_SILENCE_S:
            over_s = now_s - limits.CLIENT_SILENCE_S
            since_s = {
                client: max(over_s, last_seen.at_s - silent_ms / 1000) for client, silent_ms in last_seen.silences
            }
        # An older report of another leader still shows when a client has lived, but not that it is silent since then.
        is_current = last_seen is not None and (epoch == last_seen.epoch or now_s < last_seen.at_s + _TRANSFER_S)
        for client, shard in self._consumers_of(partition):
            watch = _Watch(since_s.get(client, now_s) if is_current else now_s, now_s)
            if has_ended(client):
                watch = _lost_at(now_s, is_counted=not has_closed(client))
            elif (end := self._end_of(client, since_s.get(client, -math.inf), written_at_s, now_s)) is not None:
                # The last entry may be a GRANT, which shows that the client has lived after that end.
                lost_at_s = max(now_s, max(end.at_s, written_at_s) + RECONNECT_S)
                watch = _lost_at(min(lost_at_s, watch.since_s + limits.CLIENT_SILENCE_S), is_counted=end.is_counted)
            self._watch(client, (partition, shard), watch)

    def _end_of(self, client: bytes, heard_at_s: float, written_at_s: float, now_s: float) -> _End | None:
        """Return the end of a client's connection, unless the client may have failed to reach only this node.

        The previous leader has reported a keepalive at `heard_at_s`, and written its last entry at `written_at_s`.
        """
        end = self._ends.get(client)
        if end is None or now_s >= end.at_s + _KEEPS_ENDS_S:
            return None
        has_reached_leader = heard_at_s > end.at_s or written_at_s > end.at_s + _NOTICED_WITHIN_S
        return None if has_reached_leader else end

    def silences(self, partition: int, now_s: float) -> tuple[tuple[bytes, int], ...]:
        """Return (client, milliseconds since its last keepalive) of clients with messages of a partition in flight."""
        silent_ms: dict[bytes, int] = {}
        for client, shard in self._consumers_of(partition):
            watch = self._watches.get(client, {}).get((partition, shard))
            heard_at_s = self._last_heard_s(client, now_s)
            silent_s = now_s - max(watch.since_s, heard_at_s) if watch is not None else limits.CLIENT_SILENCE_S
            silent_ms[client] = int(silent_s * 1000)  # a client that is not watched any more was lost
        return tuple(sorted(silent_ms.items(), key=lambda silence: -silence[1])[: limits.SILENCES_MAX])

    def on_last_seen(self, partition: int, epoch: int, silences: Iterable[tuple[bytes, int]], now_s: float) -> None:
        """Store the `silences` of the leader of an epoch, which transfers its leadership: this node may be the next."""
        self._last_seen[partition] = _LastSeen(now_s, epoch, silences)

    def _consumers_of(self, partition: int) -> Iterator[tuple[bytes, bytes]]:
        for key, shard in self._led[partition].shards.items():
            for group in shard.groups.values():
                for client in group.by_client:
                    yield client, key

    # -- time -----------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return the time of the next check; infinity if no client is watched."""
        if not self._checks:
            return math.inf
        if self._grace_checks:
            return self._checked_at_s + _GRACE_INTERVAL_S
        lost_at_s = next(iter(self._disconnected.values()), math.inf)
        return min(self._checks.next_at, self._checked_at_s + _CHECK_INTERVAL_S, lost_at_s)

    def _start_checks(self, now_s: float) -> None:
        if not self._checks:
            self._checked_at_s = now_s

    def take_expired(self, now_s: float) -> list[tuple[bytes, bool, list[_Place]]]:
        """Remove and return the lost clients: (client, whether this is a failure, its (partition, shard) pairs)."""
        if now_s < self.next_deadline():
            return []
        if now_s > self.next_deadline() + _INTERRUPTION_S:
            self._grace_checks = _GRACE_CHECKS
        elif self._grace_checks:
            self._grace_checks -= 1
        self._checked_at_s = now_s
        if self._grace_checks:
            return []
        silent = [client for client, lost_at_s in self._disconnected.items() if lost_at_s <= now_s]
        for client, at_s in self._checks.take_due(now_s + _LOOK_AHEAD_S):
            if client not in self._watches:
                continue  # it was lost with its connection
            alive_until_s = self._last_heard_s(client, now_s) + limits.CLIENT_SILENCE_S
            if alive_until_s > at_s and client not in self._ended:
                self._checks.set_by(client, alive_until_s)
            else:
                silent.append(client)
        return [lost for client in dict.fromkeys(silent) for lost in self._remove_lost(client, now_s)]

    def _remove_lost(self, client: bytes, now_s: float) -> Iterator[tuple[bytes, bool, list[_Place]]]:
        """Remove the shards where a client is lost, and schedule a check for the others."""
        heard_at_s = self._last_heard_s(client, now_s)
        has_ended = client in self._ended
        is_disconnected = self._disconnected.pop(client, math.inf) <= now_s
        is_lost = is_disconnected or has_ended
        places: dict[bool, list[_Place]] = {}
        for place, watch in self._watches.pop(client).items():
            if max(heard_at_s, watch.since_s) + limits.CLIENT_SILENCE_S > now_s and not is_lost:
                self._watch(client, place, watch)
            else:
                self._askers.get(place, {}).pop(client, None)
                has_failed = is_disconnected or heard_at_s >= watch.counts_from_s
                places.setdefault(has_failed and not has_ended, []).append(place)
        if client not in self._watches:
            self._heard_at_s.pop(client, None)
            self._ended.pop(client, None)
        for is_counted, those in places.items():
            yield client, is_counted, list(filter(self._exists, those))

    def _exists(self, place: _Place) -> bool:
        partition, shard = place
        queues = self._led.get(partition)
        return queues is not None and shard in queues.shards

    def postpone(self, client: bytes, partition: int, shard: bytes, again_at_s: float, *, is_counted: bool) -> None:
        """Report a lost client again at `again_at_s` unless it sends a keepalive: the partition takes no writes now."""
        self._start_checks(again_at_s)
        self._watch(client, (partition, shard), _lost_at(again_at_s, is_counted=is_counted))


def _lost_at(at_s: float, *, is_counted: bool) -> _Watch:
    """Return the watch of a client that is lost at a time, unless it sends a keepalive."""
    return _Watch(at_s - limits.CLIENT_SILENCE_S, -math.inf if is_counted else at_s)
