"""Fault injection for nodes that `gimmal.testing` starts: faults come from a file that only grows.

The flag `--testing-faults` of `gimmal node` names the file. Nothing else enables fault injection: no message, no
environment variable, no setting. All nodes of a cluster read the same file, so one write applies to all of them.

A node checks for new faults after it drains a socket and before it sends. A fault therefore applies, as soon as it is
written, to every message that a node receives or sends afterwards, also on a node that is paused when the fault is
written. The check compares a stamp at the start of the file with the last one seen. The stamp is mapped into memory,
so a node reads the file only if a fault was written since the last check.
"""

import asyncio
import json
import logging
import math
import mmap
import os
import time
from collections import deque
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Final

from gimmal.errors import ConfigError
from gimmal.node.net.peers import PeerLinks

DELAY_MAX_S: Final = 60.0


class FaultKind(StrEnum):
    """The first item of a fault, which is a list in JSON."""

    NODE = "node"
    """`[NODE, name, peer address]`: the address of a node. It is no fault: other nodes find the link to it by this."""

    ISOLATE = "isolate"
    """`[ISOLATE, name, clients?]`: drop all messages between this node and the others; with `clients`, theirs too."""

    CUT = "cut"
    """`[CUT, names, names, one way?]`: drop messages from the first nodes to the second and, unless `one way`, back."""

    SLOW = "slow"
    """`[SLOW, name, name, seconds]`: delay each message from the first node to the second."""

    SLOW_DISK = "slow disk"
    """`[SLOW_DISK, name, seconds]`: delay each sync of this node's journal and log."""

    FORGIVE = "forgive"
    """`[FORGIVE]`: forget which nodes were slow, so that they return to the in-sync sets without a wait."""

    HEAL = "heal"
    """`[HEAL]`: end all faults and send the delayed frames."""


class FaultFilter:
    """The faults that concern node `name`. Times are seconds of any monotonic clock.

    `apply` adds one fault, in JSON as `FaultKind` describes. Faults add up until a `heal` ends them all. All nodes of a
    cluster get the same faults, and each applies those that concern it:

    - A cut is applied at both ends: the sender sends nothing, and the receiver drops messages that were already sent.
    - A delay is applied by the sender. Frames keep their order, also when the delay gets shorter.
    - While either direction is cut, the result of a connection attempt is ignored: it would not have arrived.

    Connections stay up, as in a network that drops packets. The number of delayed frames is not limited.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._name_by_address: dict[str, str] = {}
        self._isolated: set[str] = set()
        self._cut: set[tuple[str, str]] = set()
        self._delay_by_pair_s: dict[tuple[str, str], float] = {}
        self._delayed_frames: dict[str, deque[tuple[float, bytes]]] = {}  # by address: (time of sending, frame)
        self.loses_clients = False
        self.sync_delay_s = 0.0
        self.on_forgive: Callable[[], None] = lambda: None

    def apply(self, line: bytes) -> None:
        """Add one fault, in JSON.

        Raises:
            ValueError: the line is not a fault.
        """
        match json.loads(line):
            case [FaultKind.NODE, str(name), str(address)]:
                others = {at: other for at, other in self._name_by_address.items() if other != name}
                self._name_by_address = {**others, address: name}
            case [FaultKind.ISOLATE, str(name), bool(clients)]:
                self._isolated.add(name)
                self.loses_clients |= clients and name == self._name
            case [FaultKind.CUT, list(first), list(second), bool(one_way)]:
                pairs = {(one, other) for one in first for other in second}
                self._cut |= pairs if one_way else pairs | {(other, one) for one, other in pairs}
            case [FaultKind.SLOW, str(first), str(second), int() | float() as delay_s]:
                self._delay_by_pair_s[first, second] = float(delay_s)
            case [FaultKind.SLOW_DISK, str(name), int() | float() as delay_s]:
                self.sync_delay_s = float(delay_s) if name == self._name else self.sync_delay_s
            case [FaultKind.FORGIVE]:
                self.on_forgive()
            case [FaultKind.HEAL]:
                self._isolated, self._cut, self._delay_by_pair_s = set(), set(), {}
                self.loses_clients, self.sync_delay_s = False, 0.0
            case _:
                raise ValueError(f"not a fault: {line!r}")
        for address in [address for address in self._delayed_frames if self.loses_to(address)]:
            del self._delayed_frames[address]

    # -- cuts -----------------------------------------------------------------------------------------------------

    def loses_to(self, address: str) -> bool:
        """Return whether messages to the node at a peer address are dropped."""
        return self._loses(self._name, self._name_by_address.get(address, ""))

    def loses_from(self, sender: str) -> bool:
        """Return whether messages from the node of this name are dropped."""
        return self._loses(sender, self._name)

    def reaches(self, address: str) -> bool:
        """Return whether a failed connection to a peer address counts: both directions are open."""
        return not self.loses_to(address) and not self.loses_from(self._name_by_address.get(address, ""))

    def _loses(self, sender: str, receiver: str) -> bool:
        return sender in self._isolated or receiver in self._isolated or (sender, receiver) in self._cut

    # -- delays ---------------------------------------------------------------------------------------------------

    def admits(self, address: str, frame: bytes, now_s: float) -> bool:
        """Return whether to send a frame to a peer address now. If not, it is dropped, or delayed until it is `due`."""
        if self.loses_to(address):
            return False
        if address not in self._delayed_frames and not self._delay_s(address):
            return True
        self._delayed_frames.setdefault(address, deque()).append((now_s, frame))
        return False

    def due(self, now_s: float) -> list[tuple[str, bytes]]:
        """Remove and return the delayed (address, frame) pairs whose delay has passed."""
        found = []
        for address, frames in list(self._delayed_frames.items()):
            delay_s = self._delay_s(address)
            while frames and frames[0][0] + delay_s <= now_s:
                found.append((address, frames.popleft()[1]))
            if not frames:
                del self._delayed_frames[address]
        return found

    def next_due(self) -> float:
        """Return when the next frame will be `due`; infinity if none is delayed."""
        return min(
            (frames[0][0] + self._delay_s(address) for address, frames in self._delayed_frames.items()),
            default=math.inf,
        )

    def _delay_s(self, address: str) -> float:
        return self._delay_by_pair_s.get((self._name, self._name_by_address.get(address, "")), 0.0)


logger = logging.getLogger("gimmal.node")

STAMP_BYTES: Final = 8
"""Length of the stamp at the start of the file. The writer replaces it, with a new value, after each fault."""

_CHUNK_BYTES: Final = 65_536
_CHECK_INTERVAL_S: Final = 0.02
"""Interval of the checks for a `heal` while frames are delayed, in case the node sends and receives nothing else."""


class FaultFile:
    """The faults in `file`, one a line, as node `name` applies them. `LocalCluster` writes them.

    Raises:
        ConfigError: the file cannot be read.
    """

    def __init__(self, name: str, file: Path) -> None:
        try:
            self._descriptor = os.open(file, os.O_RDONLY)
            self._stamp = mmap.mmap(self._descriptor, STAMP_BYTES, access=mmap.ACCESS_READ)
        except (OSError, ValueError) as error:  # a ValueError: the file is shorter than a stamp
            raise ConfigError(f"node {name} cannot read faults from {file}: {error}") from None
        os.lseek(self._descriptor, STAMP_BYTES, os.SEEK_SET)
        self._last_stamp = b""
        self._filter = FaultFilter(name)
        self._incomplete_line = b""
        logger.info("node %s: fault injection enabled, faults are read from %s", name, file)

    def filter(self) -> FaultFilter:
        """Return the filter, up to date with the file."""
        stamp = self._stamp[:]
        if stamp != self._last_stamp:
            self._last_stamp = stamp  # taken before reading: a fault that is written meanwhile changes it again
            self._read()
        return self._filter

    def delay_sync(self) -> None:
        """Block as a slow disk would. It does not look for new faults, so that the thread of the log may call it."""
        if delay_s := self._filter.sync_delay_s:
            time.sleep(delay_s)

    def _read(self) -> None:
        while chunk := os.read(self._descriptor, _CHUNK_BYTES):
            *lines, self._incomplete_line = (self._incomplete_line + chunk).split(b"\n")
            for line in lines:
                self._filter.apply(line)

    def close(self) -> None:
        """Close the file."""
        self._stamp.close()
        os.close(self._descriptor)


class FaultyLinks:
    """Links to other nodes that drop or delay frames as the faults demand."""

    def __init__(self, links: PeerLinks, faults: FaultFile) -> None:
        self._links = links
        self._faults = faults
        self._timer: asyncio.TimerHandle | None = None

    def send(self, address: str, frame: bytes) -> None:
        """Send a frame, delay it or drop it. Call it only inside the running event loop."""
        loop = asyncio.get_running_loop()
        if self._faults.filter().admits(address, frame, loop.time()):
            self._links.send(address, frame)
        elif self._timer is None:
            self._on_timer()

    def _on_timer(self) -> None:
        loop = asyncio.get_running_loop()
        faults = self._faults.filter()
        for address, frame in faults.due(loop.time()):
            self._links.send(address, frame)
        due_at_s = faults.next_due()
        self._timer = None
        if due_at_s < math.inf:
            self._timer = loop.call_at(min(due_at_s, loop.time() + _CHECK_INTERVAL_S), self._on_timer)

    def close(self) -> None:
        """Close all links and drop the frames that were not sent."""
        if self._timer is not None:
            self._timer.cancel()
        self._links.close()
