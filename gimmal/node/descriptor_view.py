"""Gives access to the connections of libzmq by their descriptors, without closing them."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager


class DescriptorView:
    """Gives access to sockets of libzmq by their descriptors."""

    def __init__(self) -> None:
        # Python truncates addresses to the size of this family. The descriptor also exists on machines without IPv6.
        self._view = socket.socket(socket.AF_INET6, fileno=socket.socket().detach())
        self._nothing = socket.socket()

    @contextmanager
    def open(self, descriptor: int) -> Iterator[socket.socket]:
        """Return the socket of a descriptor, until the end of the block. Raises OSError if it is closed."""
        os.dup2(descriptor, self._view.fileno(), inheritable=False)
        try:
            yield self._view
        finally:
            os.dup2(self._nothing.fileno(), self._view.fileno(), inheritable=False)

    def close(self) -> None:
        """Close the descriptors of the view itself."""
        self._view.close()
        self._nothing.close()
