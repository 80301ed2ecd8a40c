"""Asks the seeds for the cluster table over new connections, while the client is connected to no node of its cluster.

One seed address may lead to several processes, if it is a name with several IP addresses or a load balancer. The
client's regular socket reaches only one of these processes, which may hang or may have no cluster. Only a new
connection can reach another process. The regular socket stays open meanwhile, because its node may just be slow or far
away.

A table from any process is enough, because it contains the address of each node.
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

_RETRY_PAUSE_MAX_S: Final = 5.0
"""The longest pause between two attempts to get the cluster table from a seed over a new connection.

It is longer than the client's other pauses, because each attempt costs a node a handshake, and because the client's
regular socket keeps trying too.
"""

_PAUSE_GROWTH_RATE: Final = 0.15
"""How fast the pause between two attempts to reach a seed grows, in seconds per second that the search has lasted.

For example, after 10 s the pause is 1.5 s longer than at first. That reduces the load on nodes that are starting.
"""

_SOCKET_OPTIONS: Final = {zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES}


class SeedSearch:
    """One search for a seed that returns the cluster table. It lasts from its creation until `stop`.

    Attempts run one at a time in a background thread, which calls `on_table` with the seed and the encoded table. Only
    `advance` starts attempts, so the search pauses while a blocking client makes no call. Times are monotonic seconds.
    """

    def __init__(self, key: ClientKey | None, on_table: Callable[[str, bytes], None], now: float) -> None:
        self._key = key
        self._on_table = on_table
        self._began_at = now
        self._next_attempt_at = now + STANDARD_RETRY_S
        self._attempt_count_by_seed: Counter[str] = Counter()
        self._random_start_index = SystemRandom().getrandbits(16)  # clients begin with different addresses of a name
        self._is_attempt_running = self._is_stopped = False

    def advance(self, seeds: Iterable[str], refusing: Container[str], now: float) -> None:
        """Ask one of the seeds for the cluster table over a new connection, if the next attempt is due.

        `refusing` has the seeds that have replied, but without a usable table. They may be asked from the first attempt
        on. The other seeds are asked only once the search has lasted for `SEED_HANGS_AFTER_S`.
        """
        lasted_s = now - self._began_at
        due = [seed for seed in seeds if seed in refusing or lasted_s >= SEED_HANGS_AFTER_S]
        if self._is_attempt_running or now < self._next_attempt_at or not due:
            return
        seed = min(due, key=self._attempt_count_by_seed.__getitem__)
        self._attempt_count_by_seed[seed] += 1
        self._next_attempt_at = now + min(STANDARD_RETRY_S + lasted_s * _PAUSE_GROWTH_RATE, _RETRY_PAUSE_MAX_S)
        timeout = min(max(lasted_s, SEED_HANGS_AFTER_S), limits.HANDSHAKE_TIMEOUT_S)
        self._is_attempt_running = True
        if not start_without_waiting(partial(self._run_attempt, seed, timeout)):
            self._is_attempt_running = False

    def stop(self) -> None:
        """Stop asking the seeds. A running attempt closes its connection soon, but this method does not wait for it."""
        self._is_stopped = True

    def _run_attempt(self, seed: str, timeout: float) -> None:
        try:
            # Errors are ignored, because the client's regular socket has the same problems, and reports them.
            with suppress(*NO_ADDRESS, NoRoute, zmq.ZMQError, RemoteProtocolError):
                frame = self._fetch_table(seed, timeout)
                if frame and isinstance(decode(frame, TO_CLIENTS), TableRows):
                    self._on_table(seed, frame)
        finally:
            self._is_attempt_running = False

    def _fetch_table(self, seed: str, timeout: float) -> bytes:
        """Request the table from a seed over a new connection. Return the reply, or empty bytes if there is no reply.

        Successive attempts rotate through the IP addresses of the seed, and through the public keys of the cluster.
        """
        key_numbers = range(len(self._key.cluster) if self._key is not None else 1)
        choices = list(product(sorted(look_up(seed)), key_numbers))
        endpoint, key_number = choices[(self._random_start_index + self._attempt_count_by_seed[seed]) % len(choices)]
        sockets = NodeSockets(zmq.DEALER, _SOCKET_OPTIONS, lambda: None, self._key)
        try:
            with sockets.connect_once(endpoint, key_number) as (socket, monitor):
                if monitor.wait(timeout, lambda: self._is_stopped) != zmq.EVENT_HANDSHAKE_SUCCEEDED:
                    return b""
                socket.send(encode(FetchTable(b"", 0, 0, 0)), zmq.NOBLOCK)
                return socket.recv() if wait_for_frame(socket, timeout, lambda: self._is_stopped) else b""
        finally:
            sockets.close_all()
