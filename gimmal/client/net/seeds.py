"""Cluster discovery for a client that no node serves: asks the seed addresses for the table over new connections.

One seed may be several processes: a name with several addresses, or a load balancer. The client's socket reaches one of
them, which may hang or have no cluster. Only a new connection can reach another one. The socket stays open meanwhile,
because its node may just be slow or far away.

A table from any process is enough, because it has the address of each node.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import product
from random import SystemRandom
from typing import Final

import zmq

from gimmal.client.net.resolver import start_thread
from gimmal.client.net.sockets import NodeSockets, Socket
from gimmal.errors import NoRoute, RemoteProtocolError
from gimmal.security.key_pairs import ClientKey
from gimmal.system.endpoints import NO_ADDRESS, look_up
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_CLIENTS, FetchTable, TableRows

_STARTS_AFTER_S: Final = 0.25
_ATTEMPT_FIRST_S: Final = 0.2
_ATTEMPT_MAX_S: Final = 5.0
_ATTEMPT_GROWTH: Final = 0.15
"""Seconds that an attempt gains for each second of the search, so that clients do not keep starting nodes busy."""
_CHECK_EVERY_MS: Final = 20
_OPTIONS: Final = {
    zmq.IMMEDIATE: 1,
    zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES,
}


class SeedSearch:
    """One search, from `now` until `stop`. Each seed has one attempt at a time, in a thread.

    That thread calls `on_table` with the seed and the frame of its table, and `on_attempt_ended` in any case. Only
    `advance` starts attempts, so the search rests while a client for threads has no call. Times are monotonic seconds.
    """

    def __init__(
        self,
        key: ClientKey | None,
        on_table: Callable[[str, bytes], None],
        on_attempt_ended: Callable[[], None],
        now: float,
    ) -> None:
        self._key = key
        self._on_table = on_table
        self._on_attempt_ended = on_attempt_ended
        self._starts_at = now + _STARTS_AFTER_S
        self._running: set[str] = set()
        self._attempts: Counter[str] = Counter()
        self._first_choice = SystemRandom().getrandbits(16)  # clients begin with different addresses of a name
        self._is_stopped = False

    def advance(self, seeds: Iterable[str], now: float) -> None:
        """Start an attempt for each of these seeds that has none."""
        if now < self._starts_at:
            return
        duration_s = min(_ATTEMPT_FIRST_S + (now - self._starts_at) * _ATTEMPT_GROWTH, _ATTEMPT_MAX_S)
        for seed in set(seeds) - self._running:
            self._running.add(seed)
            self._attempts[seed] += 1
            if not start_thread(partial(self._attempt, seed, duration_s), "gimmal-seed"):
                self._running.discard(seed)

    def stop(self) -> None:
        """Let the attempts close their connections, without waiting for that."""
        self._is_stopped = True

    def _attempt(self, seed: str, duration_s: float) -> None:
        ends_at = time.monotonic() + duration_s
        # The client's own socket meets the same problems, and reports them.
        with suppress(*NO_ADDRESS, NoRoute, zmq.ZMQError, RemoteProtocolError):
            frame = self._ask(seed, duration_s)
            if frame and isinstance(decode(frame, TO_CLIENTS), TableRows):
                self._on_table(seed, frame)
        while not self._is_stopped and time.monotonic() < ends_at:
            time.sleep(_CHECK_EVERY_MS / 1000)
        self._running.discard(seed)
        if not self._is_stopped:
            self._on_attempt_ended()

    def _ask(self, seed: str, timeout: float) -> bytes:
        """Return the reply to a table request; empty without one. Addresses and keys of the cluster take turns."""
        key_numbers = range(len(self._key.cluster) if self._key is not None else 1)
        choices = list(product(sorted(look_up(seed)), key_numbers))
        endpoint, key_number = choices[(self._first_choice + self._attempts[seed]) % len(choices)]
        sockets = NodeSockets(zmq.DEALER, _OPTIONS, lambda: None, self._key)
        try:
            with sockets.connect_once(endpoint, key_number) as socket:
                if not self._wait(socket, zmq.POLLOUT, timeout):
                    return b""
                socket.send(encode(FetchTable(b"", 0, 0, 0)), zmq.NOBLOCK)
                return socket.recv() if self._wait(socket, zmq.POLLIN, timeout) else b""
        finally:
            sockets.close_all()

    def _wait(self, socket: Socket, event: int, timeout: float) -> bool:
        give_up_at = time.monotonic() + timeout
        while not self._is_stopped and time.monotonic() < give_up_at:
            if socket.poll(_CHECK_EVERY_MS, event):
                return True
        return False
