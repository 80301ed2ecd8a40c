"""Collects results and refusals for each client during a turn, and returns one `Reply` for each client."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from gimmal.node.clients import Clients
from gimmal.store.kv import Refused
from gimmal.wire import limits
from gimmal.wire.commands import GET, GET_MANY
from gimmal.wire.messages import Refusal, Reply

RESULT_BYTES: Final = 24
"""The approximate size of a result without a value."""

Header: TypeAlias = tuple[bytes, int, int, int]


@dataclass(slots=True)
class PendingReply:
    """The results and refusals for one client."""

    numbers: list[int] = field(default_factory=list)
    results: list[Any] = field(default_factory=list)
    refusals: list[tuple[int, int, str]] = field(default_factory=list)
    size_bytes: int = 0


class Replies:
    """The pending replies to all clients. `header` returns the header of a message to clients.

    `memory` counts what the clients make the node keep. `hits` and `misses` count the keys of GET and GET_MANY.
    `can_reach` returns whether the connection of a client is open, as far as the node knows.
    """

    def __init__(self, clients: Clients, header: Callable[[], Header]) -> None:
        self.memory = clients.memory
        self.hits = self.misses = 0
        self._clients = clients
        self._header = header
        self.can_reach: Callable[[bytes], bool] = lambda peer: True
        self._pending_by_peer: dict[bytes, PendingReply] = {}
        self._outbox: list[tuple[bytes, Reply]] = []

    def to(self, peer: bytes) -> PendingReply:
        """Return the pending reply to a client, which is created if there is none."""
        pending = self._pending_by_peer.get(peer)
        if pending is None:
            pending = self._pending_by_peer[peer] = PendingReply()
        return pending

    def add(self, peer: bytes, number: int, result: Any) -> None:
        """Add the result of an operation, or a refusal if the result is too large."""
        size_bytes = size_of(result) if type(result) is tuple else len(result) if type(result) is bytes else 0
        if size_bytes > limits.REPLY_BYTES_MAX:
            self.refuse(
                peer,
                number,
                Refusal.TOO_LARGE,
                f"the result has {size_bytes} bytes, more than {limits.REPLY_BYTES_MAX}: request fewer keys",
            )
            return
        pending = self._pending_by_peer.get(peer) or self.to(peer)
        pending.numbers.append(number)
        pending.results.append(result)
        pending.size_bytes += size_bytes + RESULT_BYTES
        if pending.size_bytes > limits.PLAIN_FRAME_BYTES_MAX:
            self._close(peer)

    def add_read(self, peer: bytes, number: int, code: int, result: Any) -> None:
        """Add the result or the refusal of a read with the command `code`."""
        if type(result) is Refused:
            self.refuse(peer, number, result.refusal, result.text)
            return
        if code == GET:
            if result is None:
                self.misses += 1
            else:
                self.hits += 1
        elif code == GET_MANY:
            misses = result.count(None)
            self.misses += misses
            self.hits += len(result) - misses
        self.add(peer, number, result)

    def refuse(self, peer: bytes, number: int, refusal: int, text: str) -> None:
        """Add a refusal: the error code and the reason."""
        pending = self.to(peer)
        pending.refusals.append((number, int(refusal), text))
        pending.size_bytes += len(text) + RESULT_BYTES

    def drain(self) -> list[tuple[bytes, Reply]]:
        """Return and clear the (client, reply) pairs to be sent."""
        for peer in list(self._pending_by_peer):
            self._close(peer)
        outbox, self._outbox = self._outbox, []
        return outbox

    def _close(self, peer: bytes) -> None:
        """Move the pending reply to a client into the outbox."""
        pending = self._pending_by_peer.pop(peer)
        if pending.numbers or pending.refusals:
            receipt = self._clients.on_reply(peer, pending.size_bytes)
            numbers, results, refusals = tuple(pending.numbers), tuple(pending.results), tuple(pending.refusals)
            self._outbox.append((peer, Reply(*self._header(), receipt, numbers, results, refusals)))


def size_of(result: tuple[Any, ...]) -> int:
    """Return the approximate size of a result with several parts."""
    total = 0
    for part in result:
        if type(part) is bytes:
            total += len(part) + 5
        elif type(part) is tuple:
            total += size_of(part)
    return total
