"""Lists where a client switches greenlets under its lock: `python -m gevent.monkey gevent_switches.py`.

It leads clients through all that they do under the lock: they connect by number and by name, fetch tickets, lose their
node, search for it, examine a node that refuses them, log, and close. The exit status is 0 if there was no switch.
"""

import logging
import sys
import time
import traceback
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakSet

import greenlet  # type: ignore[import-untyped]

import gimmal
from gimmal.client.sync.network import NetworkClient
from gimmal.errors import AuthenticationFailed, GimmalError
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

clients: WeakSet[Any] = WeakSet()
switches: set[str] = set()
logged: list[str] = []


class SlowHandler(logging.Handler):
    """A handler that waits, as one does that sends its records over the network."""

    def emit(self, record: logging.LogRecord) -> None:
        logged.append(record.getMessage())
        time.sleep(0.001)


def trace(event: str, greenlets: tuple[Any, Any]) -> None:
    origin, _ = greenlets
    if origin.gr_frame is not None and any(client._lock._owner == id(origin) for client in clients):
        switches.add("".join(traceback.format_stack(origin.gr_frame)))


def watch_all_clients() -> None:
    find_table = NetworkClient._find_table

    def watch_and_find_table(client: NetworkClient, seeds: tuple[str, ...], timeout: float) -> None:
        clients.add(client)
        find_table(client, seeds, timeout)

    NetworkClient._find_table = watch_and_find_table  # type: ignore[assignment, method-assign]
    greenlet.settrace(trace)


def check_that_a_switch_is_found(db: gimmal.Client) -> None:
    with db._network_client._lock:
        time.sleep(0.001)
    assert switches.pop()


def read_until(db: gimmal.Client, text: str) -> None:
    def is_logged() -> bool:
        with suppress(GimmalError):
            db.get("key", timeout=0.5)
        return any(text in line for line in logged)

    wait_until(is_logged, f"the client logs {text!r}")
    logged.clear()


def main() -> None:
    logging.getLogger("gimmal.client").addHandler(SlowHandler())
    logging.getLogger("gimmal.client").setLevel(logging.INFO)
    watch_all_clients()
    with LocalCluster(1, partitions=4) as cluster, ExitStack() as stack:
        by_number = stack.enter_context(cluster.connect(timeout=PATIENCE_S))
        name = cluster.seeds.replace("127.0.0.1", "localhost")
        by_name = stack.enter_context(gimmal.connect(name, timeout=PATIENCE_S, cluster_id=by_number.cluster().id))
        check_that_a_switch_is_found(by_number)
        reads = by_number._network_client.direct_reads
        wait_until(lambda: by_number.get("key") or reads.answered, "a read is direct", every_s=0.001)
        by_number.queue("queue").produce(1)
        assert by_number.queue("queue").consume(timeout=PATIENCE_S) is not None
        cluster.kill("n1")
        for db in (by_number, by_name):
            with suppress(GimmalError):
                db.get("key", timeout=0.5)
        cluster.start("n1")
        read_until(by_number, "continues in a new one")
        read_until(by_name, "may use only cluster")
        cluster.add_node()
        read_until(by_number, "cluster changed")
    with LocalCluster(1, partitions=4, auth=True) as cluster, suppress(AuthenticationFailed):
        gimmal.connect(cluster.seeds, timeout=PATIENCE_S)
    sys.exit("\n".join(switches) or None)


if __name__ == "__main__":
    main()
