"""Finds out which facilities of the kernel a node lacks, so that it can use their alternatives and tell its operator.

The name of the system does not show what works. A sandbox such as gVisor, an emulator or a seccomp filter may refuse a
call, or accept it and return zeros, and Linux allows some calls only to privileged processes. So this module tries each
facility, and checks its effect. `docs/reference/systems.md#facilities-of-the-kernel` lists them.
"""

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from gimmal.system import calls
from gimmal.system.linux import time
from gimmal.system.memory import SpareMemory

_TIMEOUT_S: Final = 5.0
_BUFFER_BYTES: Final = 4_096


class TcpSupport(NamedTuple):
    """What the system lets a process do with a TCP connection that a library has accepted."""

    can_close: bool  # recognise it by `calls.cookie_of`, and shut it down
    has_counters: bool  # `calls.read_traffic`
    can_pause: bool  # `calls.pause_input`


@cache
def tcp_support() -> TcpSupport:
    """Try each facility on a connection over loopback. The first call needs free descriptors."""
    try:
        with _connection() as (accepted, peer):
            trials = _has_counters, _can_pause, _can_close  # the last one ends the connection
            has_counters, can_pause, can_close = (_passes(one, accepted, peer) for one in trials)
    except OSError:  # there is no loopback, or a call that `_connection` needs is refused
        return TcpSupport(can_close=_can_close_pair(), has_counters=False, can_pause=False)
    return TcpSupport(can_close, has_counters, can_pause)


@contextmanager
def _connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield both ends of a connection that has small buffers."""
    with ExitStack() as stack:
        server, peer = stack.enter_context(socket.create_server(("127.0.0.1", 0))), stack.enter_context(socket.socket())
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        server.settimeout(_TIMEOUT_S)
        peer.settimeout(_TIMEOUT_S)
        peer.connect(server.getsockname())
        accepted, address = server.accept()
        while address != peer.getsockname():  # another process was faster, for example a port scanner
            accepted.close()
            accepted, address = server.accept()
        stack.enter_context(accepted).settimeout(_TIMEOUT_S)
        yield accepted, peer


def _passes(
    trial: Callable[[socket.socket, socket.socket], bool], accepted: socket.socket, peer: socket.socket
) -> bool:
    try:
        return trial(accepted, peer)
    except OSError:
        return False


def _has_counters(accepted: socket.socket, peer: socket.socket) -> bool:
    for sender, receiver in ((accepted, peer), (peer, accepted)):  # the reply acknowledges the first byte
        sender.sendall(b"?")
        receiver.recv(1)
    traffic = calls.read_traffic(accepted)
    return traffic.sent_bytes > 0 and traffic.received_bytes > 0


def _can_pause(accepted: socket.socket, _peer: socket.socket) -> bool:
    if not calls.IS_LINUX:
        return False
    calls.pause_input(accepted)
    is_paused = calls.is_input_paused(accepted)  # gVisor accepts a filter, and then ignores it
    calls.resume_input(accepted)
    return is_paused


def _can_close(accepted: socket.socket, peer: socket.socket) -> bool:
    if calls.cookie_of(accepted) == calls.cookie_of(peer) or accepted.getpeername() != peer.getsockname():
        return False
    accepted.shutdown(socket.SHUT_RDWR)
    try:
        return accepted.recv(1) == b""
    except ConnectionError:  # a system may reset a connection that is shut down with unsent data
        return True


def _can_close_pair() -> bool:
    """Try the calls of `_can_close` on a pair of local sockets, which needs no network."""
    with suppress(OSError), ExitStack() as stack:
        one, _ = map(stack.enter_context, socket.socketpair())
        one.settimeout(_TIMEOUT_S)
        one.getsockname()
        one.getpeername()
        one.shutdown(socket.SHUT_RDWR)
        return one.recv(1) == b""
    return False


def weakened_promises(data_dir: Path | None) -> tuple[str, ...]:
    """Return a text for each facility whose absence weakens a promise of a node: what is missing, and what follows.

    A facility whose alternative is merely slower has no text. `data_dir` is None for a node that stores nothing.
    Only a node may call this, because it turns off huge pages for the process.
    """
    tcp = tcp_support()
    with closing(calls.OwnProcess()) as process:
        knows_resident = process.knows_resident
    is_present_by_text = {
        "no way to close a single connection (shutdown): the limits of connections do not apply, and slow subscribers "
        "and clients that hang stay connected": tcp.can_close,
        "no byte counters of connections (TCP_INFO): a consumer that hangs may keep its messages until their leases "
        "expire, and the node cannot disconnect a client that floods it": tcp.has_counters,
        "no socket filters (SO_ATTACH_FILTER, which may need CAP_NET_ADMIN): a flood of subscriptions is not paused, "
        "and can delay the node": tcp.can_pause,
        "no resident size of the process (/proc/self/statm): the node looks for floods only when its memory exceeds "
        "its earlier peak": knows_resident,
        "no figures of free memory (/proc/meminfo): a backup is not given up before it exhausts the memory of the "
        "machine": calls.IS_LINUX and SpareMemory(None).knows_machine(),
        "no way to turn off huge pages (prctl): an incomplete message can occupy 2 MiB": calls.avoid_huge_pages(),
        "no clock that counts sleep (CLOCK_BOOTTIME): after the machine was suspended, the node may answer reads with "
        "old data for a second": not calls.IS_LINUX or calls.CLOCK_WITH_SLEEP != time.CLOCK_MONOTONIC,
        "no id of the machine's boot (boot_id): after a crash of the node, writes that were not synced count as "
        "lost": data_dir is None or bool(calls.read_boot_id()),
        "no way to read past the file cache (posix_fadvise): damage of a stored file shows only after that file has "
        "left the cache": data_dir is None or _can_bypass_cache(data_dir),
    }
    return tuple(text for text, is_present in is_present_by_text.items() if not is_present)


def _can_bypass_cache(directory: Path) -> bool:
    with suppress(OSError), ExitStack() as stack:
        descriptor = os.open(directory, os.O_RDONLY)
        stack.callback(os.close, descriptor)
        return calls.bypass_cache(descriptor)
    return False
