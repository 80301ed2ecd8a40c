"""Follows one write through a client and three nodes: `python -m tests.tour`.

It prints each message of the write and, below it, the functions that are given the key. A profiler hook finds these,
so there is no list to keep up to date. The real cores run in one thread and in simulated time, so you can set a
breakpoint in any of these functions without causing a timeout.
"""

import sys
from pathlib import Path
from types import FrameType

import gimmal
from gimmal.client.core.calls import Call
from gimmal.wire.messages import Message, Reply, Request
from gimmal.wire.replication_messages import Append, AppendAck
from tests.harness.cluster.serial_cluster import SerialClient, SerialCluster

KEY = "user:7"
PACKAGE = Path(gimmal.__file__).parent
RECEIVERS = "NodeCore.receive", "NodeCore.receive_from_node", "ClientCore.receive"
DETAILS = "wire/", "hashing/", "store/footprint.py", "store/memory/"
"""Code that only encodes, hashes or measures the key. Its many calls would hide the path."""


def has_key(argument: object) -> bool:
    if isinstance(argument, Call):
        return KEY in repr(argument.parts)
    return isinstance(argument, str | bytes | tuple | Message) and KEY in repr(argument)


def show_call(frame: FrameType, event: str, _: object) -> None:
    code = frame.f_code
    if event != "call" or not Path(code.co_filename).is_relative_to(PACKAGE):
        return
    arguments = dict(frame.f_locals)
    receiver = arguments.pop("self", None)
    if code.co_qualname in RECEIVERS and isinstance(arguments["message"], Request | Append | AppendAck | Reply):
        print(f"{getattr(receiver, 'name', 'the client')} receives {type(arguments['message']).__name__}")
    file = Path(code.co_filename).relative_to(PACKAGE).as_posix()
    is_public = code.co_name[0].isalpha()
    is_handler = file.startswith("store/") and "seq" in arguments
    if (is_public or is_handler) and not file.startswith(DETAILS) and any(map(has_key, arguments.values())):
        print(f"    {code.co_qualname:40} gimmal/{file}:{code.co_firstlineno}")


def main() -> None:
    cluster = SerialCluster()
    db = SerialClient(cluster)
    db.set(f"{{{KEY}}}:other", 0)  # the first write to a partition also opens a write session, which is not shown
    cluster.run(0.1)
    print(f'The application calls db.set("{KEY}", "Ada").')
    sys.setprofile(show_call)
    try:
        db.set(KEY, "Ada")
        print("\nThe call has returned. The followers apply the write when they learn that it is committed.")
        cluster.run(0.1)
    finally:
        sys.setprofile(None)


if __name__ == "__main__":
    main()
