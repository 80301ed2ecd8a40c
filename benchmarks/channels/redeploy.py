"""How long other clients wait while subscribers are redeployed: `python -m benchmarks.channels.redeploy`.

All subscribers of three nodes arrive, reconnect, exit and are killed, each at the same moment. A bystander with the
default timeout writes to all nodes meanwhile. The command exits with 1 if one of its calls fails, or if a healthy
node is fenced. At a limit on subscriptions, it also checks that one more is refused.
"""

import argparse
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import gimmal
from benchmarks.channels.holders import Holders, channel_of
from benchmarks.processes import resident_bytes, wait_until
from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from gimmal.wire import limits

_KEYS = dict.fromkeys((f"key:{number}" for number in range(64)), 1)
_SETTLE_S = 2.0


class Site:
    """A cluster with its bystander."""

    def __init__(self, stack: ExitStack, *, has_keys: bool) -> None:
        self.cluster = stack.enter_context(LocalCluster(auth=has_keys, network_faults=False))
        self._key = self.cluster.new_key_file("web", admin=True) if has_keys else None
        self.url = f"gimmal://{self.cluster.seeds}" + (f"/?key_file={self._key}" if has_keys else "")
        self.db = stack.enter_context(gimmal.connect(self.url))
        self.db.set_many(_KEYS)

    def _write_until(self, is_over: threading.Event) -> float:
        longest_s = 0.0
        while not is_over.wait(0.02):
            began = time.monotonic()
            self.db.set_many(_KEYS)
            longest_s = max(longest_s, time.monotonic() - began)
        return longest_s

    def _subscriptions(self) -> set[int]:
        addresses = [self.cluster.addresses[name] for name in self.cluster.pids]
        return {int(ask_status(address, 60.0, self._key)["subscriptions"]) for address in addresses}

    @contextmanager
    def event(self, name: str, subscriptions: int) -> Iterator[None]:
        """Print the longest write from the start of the block until each node has so many subscriptions."""
        is_over = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            longest_s = pool.submit(self._write_until, is_over)
            try:
                yield
                time.sleep(_SETTLE_S)
                wait_until(lambda: self._subscriptions() == {subscriptions}, f"all {name}", pause_s=0.5)
                time.sleep(_SETTLE_S)
            finally:
                is_over.set()
        memory_mib = max(resident_bytes([pid]) for pid in self.cluster.pids.values()) / 2**20
        print(f"{name:<12} longest write {longest_s.result():.2f} s, largest node {memory_mib:.0f} MiB", flush=True)
        logs = "".join(map(self.cluster.logs, self.cluster.pids))
        if fenced := [node for node in self.cluster.pids if re.search(f"node {node} .* was fenced", logs)]:
            sys.exit(f"healthy nodes were fenced: {', '.join(fenced)}")

    def check_refusal(self) -> None:
        try:
            self.db.subscribe("one too many")
        except gimmal.Overloaded as error:
            print(f"{'exceed':<12} {error}")
        else:
            sys.exit("a subscription above the limit was accepted")


def main() -> None:
    """Run the events, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--channels", type=int, default=200, help="of each client")
    parser.add_argument("--keys", action="store_true", help="with authentication and encryption")
    options = parser.parse_args()
    total = options.clients * options.channels
    with ExitStack() as stack:
        site = Site(stack, has_keys=options.keys)
        with site.event("arrive", total):
            holders = Holders(stack, site.url, options.clients, options.channels)
        if total == limits.RECEIVERS_MAX:
            site.check_refusal()
        with site.event("reconnect", total):
            holders.send_signal(signal.SIGUSR1)
        with site.event("exit", 0):
            holders.send_signal(signal.SIGTERM)
        with site.event("arrive again", total):
            holders = Holders(stack, site.url, options.clients, options.channels)
        with site.event("fail over", total):
            site.cluster.kill(site.cluster.leader_of(channel_of(0)))
        if site.db.publish(channel_of(0), "heard") != 1:
            sys.exit("the new leader lacks a subscription")
        with site.event("are killed", 0):
            holders.send_signal(signal.SIGKILL)


if __name__ == "__main__":
    main()
