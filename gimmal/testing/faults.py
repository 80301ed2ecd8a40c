"""Writes the faults of a `LocalCluster` to the file that all its nodes read (`gimmal.node.fault_injection`).

The file keeps all faults since the cluster was created. So a node that is restarted, or that was paused when a fault
was written, applies the same faults as the others.
"""

import json
import math
import os
from pathlib import Path

from gimmal.errors import InvalidArgument
from gimmal.node.fault_filter import DELAY_MAX_S, FaultKind
from gimmal.node.fault_injection import STAMP_BYTES


class FaultLog:
    """A new file of faults. When a method returns, its fault applies to all nodes that were started with `flags`.

    Without `is_enabled`, there are no flags, and each fault raises `InvalidArgument`.
    """

    def __init__(self, file: Path, *, is_enabled: bool = True) -> None:
        self.file = file
        self.flags = [f"--testing-faults={file}"] if is_enabled else []
        file.touch(mode=0o600)
        file.write_bytes(bytes(STAMP_BYTES))

    def add_node(self, name: str, peer: str) -> None:
        """Write the peer address of a node; call it before the node starts."""
        self._write(FaultKind.NODE, name, peer)

    def isolate(self, name: str, *, clients: bool) -> None:
        """Drop all messages between a node and the others; with `clients`, also those between it and clients."""
        self._write(FaultKind.ISOLATE, name, clients)

    def partition(self, first: tuple[str, ...], second: tuple[str, ...], *, one_way: bool) -> None:
        """Drop all messages between two groups of nodes; with `one_way`, only those from the first to the second.

        Raises:
            InvalidArgument: a group is empty, or a node is in both.
        """
        for name in first:
            if name in second:
                raise InvalidArgument(f"cannot partition the cluster: node {name} is in both groups; name it in one")
        if not first or not second:
            raise InvalidArgument("cannot partition the cluster: a group is empty; name at least one node in each")
        self._write(FaultKind.CUT, first, second, one_way)

    def slow(self, sender: str, receiver: str, delay: float) -> None:
        """Delay each message from one node to another by `delay` seconds.

        Raises:
            InvalidArgument: both are the same node, or the delay is not 0 to 60 s.
        """
        if sender == receiver:
            raise InvalidArgument(
                f"cannot delay messages from node {sender} to itself: name another node as the receiver"
            )
        if not math.isfinite(delay) or not 0 <= delay <= DELAY_MAX_S:
            raise InvalidArgument(f"invalid delay {delay!r}: give 0 to {DELAY_MAX_S:g} seconds")
        self._write(FaultKind.SLOW, sender, receiver, delay)

    def heal(self) -> None:
        """End all faults."""
        self._write(FaultKind.HEAL)

    def _write(self, word: FaultKind, *rest: object) -> None:
        if not self.flags and word is not FaultKind.NODE:
            raise InvalidArgument(
                "cannot change network faults: the nodes run without fault injection; use network_faults=True"
            )
        # Each is one unbuffered write, so that a forked process can write faults too.
        try:
            with self.file.open("ab", buffering=0) as file:
                file.write(json.dumps([word, *rest]).encode() + b"\n")
        finally:  # nodes read the file only after a new stamp, also if a signal handler has raised
            with self.file.open("r+b", buffering=0) as file:
                file.write(os.urandom(STAMP_BYTES))
