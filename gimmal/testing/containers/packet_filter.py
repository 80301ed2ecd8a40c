"""Drops and delays the packets of nodes. This program runs as root in the helper container of `network_faults`.

It routes a node's packets for a destination to a TUN device, and passes them on late or never. That needs neither
programs such as `nft`, which the image does not have, nor netem, which many small kernels lack. A device and its route
disappear when its file is closed. The program uses only the standard library, because the image may have another
release of gimmal.

Each line in the pipe `REQUESTS` is a JSON list of all `Rule`s. When they are in effect, `REPLIES` gets a line.
"""

import ctypes
import json
import random
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, Final, NamedTuple

if sys.platform == "linux":
    import fcntl
    import os
    import socket
else:  # there this module is only imported for `Rule` and its own source text
    fcntl: Any
    os: Any
    socket: Any

REQUESTS: Final = "/run/requests"
REPLIES: Final = "/run/replies"

_TUNSETIFF: Final = 0x400454CA
_SIOCSIFFLAGS: Final = 0x8914
_SIOCADDRT: Final = 0x890B
_IFF_TUN_NO_PI: Final = 0x1001
_UP: Final = 1  # IFF_UP and RTF_UP
_IFREQ: Final = struct.Struct("16sH22x")  # name, flags
_RTENTRY: Final = struct.Struct("L16s16s16sHhLPhPLLH0L")
_PACKET_BYTES_MAX: Final = 65_536


class Rule(NamedTuple):
    """What happens to the packets that the container of a process sends to an address, or to a network (`10.0.0.0/8`).

    `loss` is the share of packets to drop. With `drops_incoming`, the container also receives nothing from the
    destinations of its rules.
    """

    pid: int
    destination: str
    delay_s: float
    loss: float
    drops_incoming: bool = False


class _Detour:
    """The TUN device for one rule, in the current network namespace, and the packets that wait in it."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.waiting: deque[tuple[float, bytes]] = deque()  # each with the time at which it is due
        self._out = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
        self._out.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, _real_device().encode())
        self.tun = os.open("/dev/net/tun", os.O_RDWR)
        name, _ = _IFREQ.unpack(fcntl.ioctl(self.tun, _TUNSETIFF, _IFREQ.pack(b"", _IFF_TUN_NO_PI)))
        fcntl.ioctl(self._out, _SIOCSIFFLAGS, _IFREQ.pack(name, _UP))
        network, device = IPv4Network(rule.destination), ctypes.create_string_buffer(name)
        target, mask = (struct.pack("H2x4s", socket.AF_INET, one.packed) for one in (network[0], network.netmask))
        route = _RTENTRY.pack(0, target, b"", mask, _UP, 0, 0, 0, 0, ctypes.addressof(device), 0, 0, 0)
        fcntl.ioctl(self._out, _SIOCADDRT, route)

    def receive(self) -> None:
        packet = os.read(self.tun, _PACKET_BYTES_MAX)
        is_ipv4 = packet[0] >> 4 == 4  # the device has IPv6 traffic of its own
        if is_ipv4 and random.random() >= self.rule.loss:  # noqa: S311 - no secret
            self.waiting.append((time.monotonic() + self.rule.delay_s, packet))

    def send_due(self, now: float) -> None:
        while self.waiting and self.waiting[0][0] <= now:
            _, packet = self.waiting.popleft()
            if self.rule.loss < 1:
                with suppress(OSError):  # the container has stopped, or a buffer is full: the packet is lost
                    self._out.sendto(packet, socket.MSG_DONTWAIT, (self.rule.destination, 0))

    def close(self) -> None:
        self.send_due(float("inf"))
        os.close(self.tun)
        self._out.close()


def _real_device() -> str:
    for _, name in socket.if_nameindex():
        if name.startswith("eth"):
            return str(name)
    raise FileNotFoundError("the container has no network")


def _enter_network_of(pid: int) -> None:
    with Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):  # `os.setns` needs Python 3.12
            raise OSError(ctypes.get_errno(), "cannot enter the network of a node")


def _apply(rules: list[Rule], detours: dict[tuple[int, str], _Detour]) -> None:
    """Make the detours match the rules. Those that stay let no packet through meanwhile."""
    wanted = {(rule.pid, rule.destination): rule for rule in rules}
    for key, rule in wanted.items():
        with suppress(FileNotFoundError, ProcessLookupError):  # the node has just exited
            _enter_network_of(rule.pid)
            # The reverse path filter drops a packet if the route back to its sender uses another device.
            for device in ("all", _real_device()):
                Path(f"/proc/sys/net/ipv4/conf/{device}/rp_filter").write_bytes(b"1" if rule.drops_incoming else b"0")
            if key not in detours:
                detours[key] = _Detour(rule)
            detours[key].rule = rule
    for key in detours.keys() - wanted.keys():
        detours.pop(key).close()


def _serve() -> None:
    detours: dict[tuple[int, str], _Detour] = {}
    os.mkfifo(REPLIES)
    os.mkfifo(REQUESTS)
    with Path(REQUESTS).open("r+b", buffering=0) as requests:  # as a writer too, so that the pipe never ends
        while True:
            due_at = min((one.waiting[0][0] for one in detours.values() if one.waiting), default=None)
            timeout_s = None if due_at is None else max(0.0, due_at - time.monotonic())
            readable, _, _ = select.select(
                [requests.fileno(), *(one.tun for one in detours.values())], [], [], timeout_s
            )
            for detour in detours.values():
                if detour.tun in readable:
                    detour.receive()
                detour.send_due(time.monotonic())
            if requests.fileno() in readable:
                _apply([Rule(*fields) for fields in json.loads(requests.readline())], detours)
                Path(REPLIES).write_bytes(b"done\n")


if __name__ == "__main__":
    _serve()
