"""One TCP connection to a node, in ZeroMQ's wire protocol. A thread establishes it; afterwards no call waits.

A signal handler may raise an exception between a system call and the record of its result. The position in the stream
is then unknown. So `is_lost` is set during each step, and stays set if the step does not end.
"""

import math
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from gimmal.client.endpoint_search import find_endpoint, start_thread
from gimmal.client.sockets import reconnect_pause_s
from gimmal.endpoints import numeric
from gimmal.errors import RemoteProtocolError
from gimmal.wire import zmtp

PING_AFTER_S: Final = 1.0
_TIMEOUT_S: Final = 3.0  # of connecting, of the handshake, and of a PING
_UNSENT_MAX: Final = 1_000
_CHUNK_BYTES: Final = 64 * 1024
_ESTABLISHED: Final = b"\1"  # the first byte of TCP_INFO
_TCP_OPTIONS: Final = {socket.TCP_NODELAY: 1, socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_KEEPCNT: 3}


class PlainConnection:
    """Tries to connect after `pause_s`, until `close`. Then it has a `descriptor`, and its thread calls `on_found`."""

    def __init__(self, address: str, on_found: Callable[[], None], pause_s: float = 0.0) -> None:
        self.descriptor = -1
        self.is_lost = self._is_closed = False
        self.attempted = threading.Event()
        self.unsent: deque[bytes | memoryview] = deque()
        self.opened_at = self._active_at = time.monotonic() + pause_s
        self._pinged_at = math.inf
        self._poll = select.poll()
        if not start_thread(lambda: self._connect(address, on_found, pause_s), "gimmal-connect"):
            self.is_lost = not self._try_to_connect(address)  # for example at the end of the program

    def _connect(self, address: str, on_found: Callable[[], None], pause_s: float) -> None:
        time.sleep(pause_s)
        while not self._is_closed and not self._try_to_connect(address):
            time.sleep(reconnect_pause_s())
        (self.close if self._is_closed else on_found)()

    def _try_to_connect(self, address: str) -> bool:
        endpoint, self._reader = numeric(address) or find_endpoint(address).endpoint, zmtp.FrameReader()
        with suppress(OSError, RemoteProtocolError), ExitStack() as on_failure:
            if endpoint is not None:
                one = self._socket = on_failure.enter_context(socket.socket(endpoint.family))
                one.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # checks the host while the client is idle
                for option, value in _TCP_OPTIONS.items():
                    one.setsockopt(socket.IPPROTO_TCP, option, value)
                one.settimeout(_TIMEOUT_S)
                one.connect(endpoint.address)
                one.sendall(zmtp.HANDSHAKE)
                while not self._reader.is_ready and (data := one.recv(self._reader.missing or 1)):
                    self._reader.feed(data, deque())
            if self._reader.is_ready:
                one.settimeout(0.0)
                self._poll.register(one, select.POLLIN)
                on_failure.pop_all()
                self.opened_at, self.descriptor = time.monotonic(), one.fileno()
        self.attempted.set()
        return self.descriptor >= 0

    def is_writable(self) -> bool:
        """Return whether `send` accepts a frame. A node may have closed the connection while no thread was reading."""
        is_open = self.descriptor >= 0 and not self.is_lost and len(self.unsent) < _UNSENT_MAX
        return is_open and self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _ESTABLISHED

    def is_readable(self, wait_ms: int) -> bool:
        """Return whether `receive` has data or the end of the connection to read; wait up to `wait_ms` for that."""
        return self.descriptor >= 0 and not self.is_lost and bool(self._poll.poll(wait_ms))

    def send(self, frame: bytes, flags: int = 0) -> bool:
        """Send a frame, now or in later calls of `receive`. Return False if no byte of it will be sent."""
        if not self.is_writable():
            return False
        self.is_lost, header = True, zmtp.header(len(frame), flags)
        self.unsent.extend((header + frame,) if len(frame) < _CHUNK_BYTES else (header, frame))
        self._write()
        self.is_lost = False
        return True

    def receive(self, frames: deque[bytes]) -> None:
        """Continue to send, and append the frames that one read completes."""
        if self.descriptor < 0 or self.is_lost:
            return
        self.is_lost, data = True, None
        has_written = self._write()
        try:
            data = self._socket.recv(max(_CHUNK_BYTES, self._reader.missing))
            self._reader.feed(data, frames)
        except BlockingIOError:
            pass
        except (OSError, RemoteProtocolError):
            return
        if data or has_written:
            self._active_at, self._pinged_at = time.monotonic(), math.inf
        self.is_lost = data == b""

    def _write(self) -> bool:
        """Write as much as the kernel accepts; return whether it accepted anything. `receive` finds errors."""
        unsent, count = self.unsent, 0
        while unsent:
            try:
                count = self._socket.send(unsent[0], socket.MSG_NOSIGNAL)
            except OSError:
                break
            if count == len(unsent[0]):
                unsent.popleft()
            else:
                unsent[0] = memoryview(unsent[0])[count:]
        return count > 0

    def check_liveness(self, now: float) -> None:
        """Send a PING after `PING_AFTER_S` without progress. The connection is lost if none follows in time."""
        if now >= self._pinged_at + _TIMEOUT_S:
            self.is_lost = not self.is_readable(0)
        elif self.descriptor >= 0 and self._pinged_at == math.inf and now >= self._active_at + PING_AFTER_S:
            self._pinged_at = now
            self.send(zmtp.PING, zmtp.COMMAND)

    def close(self) -> None:
        """Stop connecting, or close the connection and drop `unsent`."""
        self.is_lost = self._is_closed = True
        if self.descriptor >= 0:
            self._socket.close()
