"""Cluster discovery for a client that no node serves: asks the seed addresses for the table over new connections.

One seed may be several processes: a name with several addresses, or a load balancer. The client's socket reaches one of
them, which may hang or have no cluster. Only a new connection can reach another one. The socket stays open meanwhile,
because its node may just be slow or far away.

A table from any process is enough, because it has the address of each node.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from functools import partial
from itertools import product
from random import SystemRandom
from typing import Final

import zmq

from gimmal.client.net.monitor import wait_for_frame
from gimmal.client.net.resolver import start_without_waiting
from gimmal.client.net.sockets import NodeSockets
from gimmal.client.parameters import SEED_HANGS_AFTER_S
from gimmal.errors import NoRoute, RemoteProtocolError
from gimmal.security.key_pairs import ClientKey
from gimmal.system.endpoints import NO_ADDRESS, look_up
from gimmal.timing.backoff import STANDARD_RETRY_S
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_CLIENTS, FetchTable, TableRows

_PAUSE_MAX_S: Final = 5.0
_PAUSE_GROWTH: Final = 0.15
"""Seconds that a pause gains for each second of the search, so that clients do not keep starting nodes busy."""
_OPTIONS: Final = {zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES}


class SeedSearch:
    """One search, from `now` until `stop`. It has one attempt at a time, so slow nodes make it slower.

    The thread of an attempt calls `on_table` with the seed and the frame of its table. Only `advance` starts attempts,
    so the search rests while a client for threads has no call. Times are monotonic seconds.
    """

    def __init__(self, key: ClientKey | None, on_table: Callable[[str, bytes], None], now: float) -> None:
        self._key = key
        self._on_table = on_table
        self._began_at = now
        self._next_at = now + STANDARD_RETRY_S
        self._attempts: Counter[str] = Counter()
        self._first_choice = SystemRandom().getrandbits(16)  # clients begin with different addresses of a name
        self._is_running = self._is_stopped = False

    def advance(self, seeds: Iterable[str], refusing: Container[str], now: float) -> None:
        """Start an attempt if one is due. `refusing` has the seeds that have replied without the client's table."""
        lasted_s = now - self._began_at
        due = [seed for seed in seeds if seed in refusing or lasted_s >= SEED_HANGS_AFTER_S]
        if self._is_running or now < self._next_at or not due:
            return
        seed = min(due, key=self._attempts.__getitem__)
        self._attempts[seed] += 1
        self._next_at = now + min(STANDARD_RETRY_S + lasted_s * _PAUSE_GROWTH, _PAUSE_MAX_S)
        timeout = min(max(lasted_s, SEED_HANGS_AFTER_S), limits.HANDSHAKE_TIMEOUT_S)
        self._is_running = True
        if not start_without_waiting(partial(self._attempt, seed, timeout)):
            self._is_running = False

    def stop(self) -> None:
        """Let the attempt close its connection, without waiting for that."""
        self._is_stopped = True

    def _attempt(self, seed: str, timeout: float) -> None:
        # The client's own socket meets the same problems, and reports them.
        with suppress(*NO_ADDRESS, NoRoute, zmq.ZMQError, RemoteProtocolError):
            frame = self._ask(seed, timeout)
            if frame and isinstance(decode(frame, TO_CLIENTS), TableRows):
                self._on_table(seed, frame)
        self._is_running = False

    def _ask(self, seed: str, timeout: float) -> bytes:
        """Return the reply to a table request; empty without one. Addresses and keys of the cluster take turns."""
        key_numbers = range(len(self._key.cluster) if self._key is not None else 1)
        choices = list(product(sorted(look_up(seed)), key_numbers))
        endpoint, key_number = choices[(self._first_choice + self._attempts[seed]) % len(choices)]
        sockets = NodeSockets(zmq.DEALER, _OPTIONS, lambda: None, self._key)
        try:
            with sockets.connect_once(endpoint, key_number) as (socket, monitor):
                if monitor.wait(timeout, lambda: self._is_stopped) != zmq.EVENT_HANDSHAKE_SUCCEEDED:
                    return b""
                socket.send(encode(FetchTable(b"", 0, 0, 0)), zmq.NOBLOCK)
                return socket.recv() if wait_for_frame(socket, timeout, lambda: self._is_stopped) else b""
        finally:
            sockets.close_all()
