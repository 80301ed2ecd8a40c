"""The floor of ZeroMQ: three Python processes that pass the six messages of a replicated write, and do nothing else.

A request is `key=value`, or `key=` for a read. The leader sends a write to both followers, and replies when both have
acknowledged it. There is no log, no encoding and no handling of failures, and only one request at a time.
"""

from contextlib import ExitStack
from dataclasses import dataclass

import zmq

from benchmarks.processes import LOOPBACK, python_call, spawn, wait_for_ports
from benchmarks.servers import NODES, Servers
from gimmal.system.ports import free_ports


def serve(url: str, follower_urls: list[str]) -> None:
    """Run the leader, or a follower if it has no followers of its own."""
    context = zmq.Context()
    requests = context.socket(zmq.ROUTER)
    requests.bind(url)
    followers = [context.socket(zmq.DEALER) for _ in follower_urls]
    for follower, follower_url in zip(followers, follower_urls, strict=True):
        follower.connect(follower_url)
    values: dict[bytes, bytes] = {}
    with_more = int(zmq.SNDMORE)
    while True:
        sender, request = requests.recv(), requests.recv()
        key, value = request.split(b"=", 1)
        if value:
            for follower in followers:
                follower.send(request)
            for follower in followers:
                follower.recv()
            values[key] = value
        requests.send(sender, with_more)
        requests.send(b"ok" if value else values[key])


@dataclass(frozen=True)
class BareZeroMQ:
    """A leader and two followers that run `serve`."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the processes. The URL is that of the leader."""
        ports = free_ports(NODES)
        leader, *followers = (f"tcp://{LOOPBACK}:{port}" for port in ports)
        pids = [spawn(stack, python_call(__name__, "serve", leader, followers))]
        pids += [spawn(stack, python_call(__name__, "serve", follower, [])) for follower in followers]
        wait_for_ports(*ports)
        return Servers(pids, ports[:1], leader)
