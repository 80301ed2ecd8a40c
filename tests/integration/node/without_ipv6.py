"""Runs the `gimmal` command as on a kernel without IPv6, which refuses to create such sockets.

A seccomp filter does the refusing, so that it also applies to libzmq.
"""

import ctypes
import errno
import platform
import socket
import struct
import sys

from gimmal.cli import main

SOCKET_CALL = {("linux", "x86_64"): 41, ("linux", "aarch64"): 198}.get((sys.platform, platform.machine()))

_LOAD, _IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_CALL_OFFSET, _FIRST_ARGUMENT_OFFSET = 0, 16
_FAIL, _ALLOW = 0x0005_0000, 0x7FFF_0000
_SET_NO_NEW_PRIVS, _SET_SECCOMP, _MODE_FILTER = 38, 22, 2


def _refuse_ipv6() -> None:
    steps = [  # operation, steps to skip if true, steps to skip if false, operand
        (_LOAD, 0, 0, _CALL_OFFSET),
        (_IF_EQUAL, 0, 3, SOCKET_CALL),
        (_LOAD, 0, 0, _FIRST_ARGUMENT_OFFSET),
        (_IF_EQUAL, 0, 1, socket.AF_INET6),
        (_RETURN, 0, 0, _FAIL | errno.EAFNOSUPPORT),
        (_RETURN, 0, 0, _ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0
    assert prctl(_SET_SECCOMP, ctypes.c_ulong(_MODE_FILTER), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0


if __name__ == "__main__":
    _refuse_ipv6()
    sys.exit(main())
