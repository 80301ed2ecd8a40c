"""Lets planned moves of replicas give way to clients, and measures how fast replicas arrive.

Copying a replica takes processor time on both nodes, and every message of a client's call waits behind it. So while
either node has clients, a move proceeds in steps that are `SMALL_STEPS` times smaller, and rests between its chunks:

- **The sender rests** until `_ROUND_TRIPS_PER_CHUNK` round trips of the last chunk have passed. The round trip includes
  the work of both nodes, so a move is slower on slow or busy nodes, without a rate that an operator has to guess.
- **A rest has a limit,** which is proportional to the chunk. So a move ends also if round trips are always long, as on
  a far link, or under a load that fills the nodes.
- **Senders share a receiver.** A receiver with clients tells them how many they are, in `HasClients`. Each then rests
  so many times as long between its chunks to that node.

`gimmal.replication.snapshot_transfer` decides which snapshots may rest.
"""

from math import inf
from typing import Final

SMALL_STEPS: Final = 4
"""Into how many steps a node with clients divides a usual one: a chunk, or a batch of memory to free."""

CLIENTS_FOR_S: Final = 1.0
"""How long a node counts as having clients after it has last worked for one."""

_ROUND_TRIPS_PER_CHUNK: Final = 4
_ITEMS_PER_S_MIN: Final = 10_000
_BYTES_PER_ITEM: Final = 1_024  # so many bytes of a value are about as much work as an item
_CATCH_UP_S: Final = 0.05  # timers are late, so a sender may make up for this much time that `copy_rate` has allowed
_FORGET_AFTER_S: Final = 60.0


class ClientActivity:
    """Whether a node has clients. Whatever works for a client calls `record`."""

    def __init__(self) -> None:
        self._until_s = -inf

    def record(self, now_s: float) -> None:
        """Record that the node works for a client."""
        self._until_s = now_s + CLIENTS_FOR_S

    def is_recent(self, now_s: float) -> bool:
        """Return whether the node has clients."""
        return now_s < self._until_s


class _Receiver:
    """A node that gets moved replicas. Its last chunk was sent at `sent_at_s`, and takes `step_s` with its rest."""

    def __init__(self) -> None:
        self.clients = ClientActivity()
        self.senders = 1
        self.sent_at_s = -inf
        self.step_s = 0.0


class MovePace:
    """When a node with these `clients` may send the next chunk of a move. `copy_rate` is in bytes per second."""

    def __init__(self, copy_rate: float, clients: ClientActivity) -> None:
        self._copy_rate = copy_rate
        self._clients = clients
        self._within_rate_at_s = -inf  # when the chunks sent so far comply with `copy_rate`
        self._receivers: dict[str, _Receiver] = {}
        self._latest = _Receiver()  # the one that got the last chunk

    def gives_way(self, name: str, now_s: float) -> bool:
        """Return whether this node or the receiver has clients."""
        receiver = self._receivers.get(name)
        return self._clients.is_recent(now_s) or (receiver is not None and receiver.clients.is_recent(now_s))

    def ready_at_s(self, name: str, now_s: float) -> float:
        """Return when a node may get its next chunk, as far as is known now."""
        at_s, receiver = self._within_rate_at_s, self._receivers.get(name)
        if self._clients.is_recent(now_s):
            at_s = max(at_s, self._latest.sent_at_s + self._latest.step_s)
        if receiver is not None and receiver.clients.is_recent(now_s):
            at_s = max(at_s, receiver.sent_at_s + receiver.senders * receiver.step_s)
        return at_s

    def on_sent(self, name: str, item_count: int, size_bytes: int, now_s: float) -> None:
        """Record a new chunk to a node."""
        self._within_rate_at_s = max(self._within_rate_at_s, now_s - _CATCH_UP_S) + size_bytes / self._copy_rate
        receiver = self._latest = self._receiver(name, now_s)
        receiver.sent_at_s = now_s
        receiver.step_s = (item_count + size_bytes / _BYTES_PER_ITEM) / _ITEMS_PER_S_MIN

    def on_acknowledged(self, name: str, now_s: float) -> None:
        """Record that a node has acknowledged all its chunks."""
        if (receiver := self._receivers.get(name)) is not None:
            receiver.step_s = min(receiver.step_s, _ROUND_TRIPS_PER_CHUNK * (now_s - receiver.sent_at_s))

    def on_has_clients(self, name: str, senders: int, now_s: float) -> None:
        """Record that a node has clients, and awaits replicas from so many nodes."""
        receiver = self._receiver(name, now_s)
        receiver.clients.record(now_s)
        receiver.senders = senders

    def _receiver(self, name: str, now_s: float) -> _Receiver:
        """Return the record of a node. A new one replaces those that are out of date."""
        if name not in self._receivers:
            self._receivers = {
                other: receiver
                for other, receiver in self._receivers.items()
                if receiver.clients.is_recent(now_s) or now_s - receiver.sent_at_s < _FORGET_AFTER_S
            }
            self._receivers[name] = _Receiver()
        return self._receivers[name]


_MEASURED_S_MIN: Final = 0.5
_MEASURED_S_MAX: Final = 20.0
_PAUSE_S: Final = 5.0


class CopyMeter:
    """Measures how fast a node receives replicas, for the estimates of `gimmal status` and `gimmal doctor`.

    `bytes_per_s` counts their memory, and includes the rests. It stays after the copying has ended, and is 0 until
    some copying has lasted for `_MEASURED_S_MIN`.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._received_at_s = -inf
        self._size_bytes = 0
        self._measured_s = 0.0

    def on_received(self, size_bytes: int, now_s: float) -> None:
        """Record a chunk that has added so much memory."""
        took_s, self._received_at_s = now_s - self._received_at_s, now_s
        if took_s > _PAUSE_S:
            self._size_bytes, self._measured_s = 0, 0.0
            return
        self._size_bytes += size_bytes
        self._measured_s += took_s
        if self._measured_s >= _MEASURED_S_MIN:
            self.bytes_per_s = int(self._size_bytes / self._measured_s)
        if self._measured_s >= _MEASURED_S_MAX:  # so that the result follows a change of the load
            self._size_bytes, self._measured_s = self._size_bytes // 2, self._measured_s / 2
