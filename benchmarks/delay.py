"""Runs a command in a network namespace whose loopback has a delay, as if each process had its own machine.

All packets for 127.0.0.1 leave through a TUN device. A small router holds them for half of the round trip, and puts
them back. `tc netem` would do the same, but the kernels of many virtual machines lack it.

It needs `ip`, `unshare` and `/dev/net/tun`, and either root or the permission to create user namespaces.
"""

import fcntl
import os
import select
import signal
import socket
import struct
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from time import perf_counter

from benchmarks.processes import LOOPBACK, python_call

_DEVICE = "delay"
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000  # from linux/if_tun.h
_PACKET_BYTES_MAX = 65_536
_PROBES = 25

# Without these, the kernel drops packets with a loopback address on any other device.
_SETTINGS = {"route_localnet": 1, "accept_local": 1, "rp_filter": 0}
# The table `local` usually comes first. Here a rule for packets that this host sends (`iif lo`) precedes it.
_ROUTES = f"""\
link set lo up
link set {_DEVICE} txqueuelen 10000 up
route add {LOOPBACK} dev {_DEVICE} src {LOOPBACK} table 1
rule add priority 1 iif lo lookup 1
rule add priority 2 lookup local
rule delete priority 0
"""


def delayed(command: Sequence[str], round_trip_s: float) -> list[str]:
    """Return a command that runs this one in a new namespace. Input, output and exit status are passed on."""
    as_user = ["--map-current-user", "--keep-caps"] if os.getuid() else []
    return ["unshare", "--net", *as_user, *python_call(__name__, "run_in_namespace", list(command), round_trip_s)]


def why_no_delay() -> str:
    """Return why `delayed` does not work on this machine, or an empty text."""
    try:
        trial = subprocess.run(delayed(["true"], 0.0), capture_output=True, text=True, check=False)
    except OSError as error:
        return str(error)
    return trial.stderr.strip().rpartition("\n")[2] if trial.returncode else ""


def measure_round_trip_s() -> float:
    """Return the median time in which a byte goes over a TCP connection on loopback, and another one comes back."""
    with socket.create_server((LOOPBACK, 0)) as server, socket.create_connection(server.getsockname()) as near:
        far, _ = server.accept()
        with far:
            times_s = []
            for _ in range(_PROBES):
                started = perf_counter()
                for sender, receiver in (near, far), (far, near):
                    sender.send(b"!")
                    receiver.recv(1)
                times_s.append(perf_counter() - started)
    return median(times_s)


def run_in_namespace(command: list[str], round_trip_s: float) -> None:
    """Set up the new namespace of this process, and carry its packets until the command has exited."""
    assert not Path("/proc/net/fib_trie").read_text(), "only a new namespace has no routes; no other may be changed"
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    for scope in "all", _DEVICE:
        for name, value in _SETTINGS.items():
            Path("/proc/sys/net/ipv4/conf", scope, name).write_text(str(value))
    subprocess.run(["ip", "-batch", "-"], input=_ROUTES, text=True, check=True)
    with subprocess.Popen(command) as child:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, the command needs the network to stop its servers
        Path("/proc/self/timerslack_ns").write_text("1")  # by default, a timer may be 50 us late
        with suppress(PermissionError):  # a real network does not wait for a free core
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        _route(device, round_trip_s / 2, os.pidfd_open(child.pid))
    sys.exit(child.returncode)


def _route(device: int, delay_s: float, exited: int) -> None:
    """Put each packet back into the device after the delay, until the descriptor `exited` is readable."""
    packets: deque[tuple[float, bytes]] = deque()  # with the times at which they are due, so in that order
    while True:
        wait_s = max(0.0, packets[0][0] - perf_counter()) if packets else None
        readable, _, _ = select.select([device, exited], [], [], wait_s)
        if exited in readable:
            return
        now = perf_counter()
        if readable:
            packets.append((now + delay_s, os.read(device, _PACKET_BYTES_MAX)))
        while packets and packets[0][0] <= now:
            os.write(device, packets.popleft()[1])
