"""The leader of the meta group is drained while clients write: it removes itself, and a voter succeeds it at once."""

import threading
import time
from collections.abc import Callable

import pytest

from gimmal.admin.requests import ask_status, send_admin_command
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.commands import set_weight_command
from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until

KEYS = 16


def roles(cluster: LocalCluster) -> dict[str, str]:
    """Return the roles of the nodes in the meta group."""
    found = {}
    for name, address in cluster.addresses.items():
        try:
            found[name] = str(dict(ask_status(address, 1.0))["meta_role"])
        except GimmalError:
            found[name] = "unknown"
    return found


class Writer(threading.Thread):
    """Increments each key in turn until `stop` is set."""

    def __init__(self, cluster: LocalCluster, stop: threading.Event) -> None:
        super().__init__()
        self.counts = [0] * KEYS
        self.longest_s = 0.0
        self.error: GimmalError | None = None
        self._cluster, self._has_ended = cluster, stop

    def run(self) -> None:
        with self._cluster.connect() as db:
            while not self._has_ended.is_set():
                for number in range(KEYS):
                    started_at = time.monotonic()
                    try:
                        self.counts[number] = db.incr(f"key {number}")
                    except GimmalError as error:
                        self.error = error
                        return
                    self.longest_s = max(self.longest_s, time.monotonic() - started_at)
                    time.sleep(0.001)


@pytest.mark.slow
def test_a_drained_leader_of_the_meta_group_is_succeeded_under_writes(report: Callable[[str], None]) -> None:
    with LocalCluster(nodes=4, partitions=64) as cluster:
        wait_until(lambda: sorted(roles(cluster).values()) == ["leader", "none", "voter", "voter"], "3 vote")
        stop = threading.Event()
        writer = Writer(cluster, stop)
        writer.start()
        try:
            wait_until(lambda: writer.counts[-1] > 2, "the client writes")
            before_s, writer.longest_s = writer.longest_s, 0.0
            (leader,) = [name for name, role in roles(cluster).items() if role == "leader"]
            reply = send_admin_command(cluster.addresses[leader], set_weight_command(leader, 0), 10.0)
            assert reply.outcome == Outcome.DONE, reply.text
            wait_until(
                lambda: roles(cluster)[leader] == "none" and "leader" in roles(cluster).values(), "another leads"
            )
            count = writer.counts[-1]
            wait_until(lambda: writer.error is not None or writer.counts[-1] > count + 2, "the client still writes")
        finally:
            stop.set()
            writer.join()
        assert writer.error is None
        with cluster.connect() as db:
            assert [db.incr(f"key {number}", 0) for number in range(KEYS)] == writer.counts
        report(f"\n  longest write: {before_s:.3f} s before, {writer.longest_s:.3f} s while the leader is drained")
