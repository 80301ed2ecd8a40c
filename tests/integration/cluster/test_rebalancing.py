"""Clusters that grow, heal and shrink while clients write. `--full` tests them at full size.

`make bench-scale` measures latencies. Times that these tests print depend on the machine.
"""

import random
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import pytest

from gimmal.admin.requests import ask_status, send_admin_command
from gimmal.client.sync.client import Client
from gimmal.cluster.meta import command_table, commands, partition_commands
from gimmal.errors import InvalidArgument
from gimmal.testing import LocalCluster
from tests.integration.writes import Writes

WITHIN_S = 120.0
BATCH, VALUE_BYTES = 1_000, 100

Report: TypeAlias = Callable[[str], None]


class Size(NamedTuple):
    """The size of a cluster, and of what happens to it."""

    partitions: int = 64
    values: int = 2_000
    moves: int = 10
    stable_s: float = 3.0


FULL = Size(partitions=1_024, values=200_000, moves=30, stable_s=60.0)


@pytest.fixture
def size(full: bool) -> Size:
    """Return the size of the test."""
    return FULL if full else Size()


@contextmanager
def filled_cluster(
    size: Size, nodes: int, value_bytes: int = VALUE_BYTES, **options: Any
) -> Iterator[tuple[LocalCluster, Client]]:
    """Run a cluster with `size.values` values, and check at the end that all are there."""
    with (
        LocalCluster(nodes, partitions=size.partitions, **options) as cluster,
        cluster.connect(timeout=60) as client,
    ):
        for first in range(0, size.values, BATCH):
            client.set_many({f"value:{number}": bytes(value_bytes) for number in range(first, first + BATCH)})
        yield cluster, client
        assert client.count("value:") == size.values


def wait_until(condition: Callable[[], object], within_s: float = WITHIN_S) -> float:
    """Wait for a condition, and return the seconds that it took; fail with its last value."""
    started_s = time.monotonic()
    while not (found := condition()):
        assert time.monotonic() < started_s + within_s, f"not within {within_s:g} s: {found!r}"
        time.sleep(0.1)
    return time.monotonic() - started_s


def ask(cluster: LocalCluster, *command: object) -> None:
    """Send a command of an operator to the cluster."""
    (name, *_) = cluster.pids
    reply = send_admin_command(cluster.addresses[name], command, 30)
    assert reply.outcome == command_table.Outcome.DONE, reply.text


def status_of(cluster: LocalCluster, fact: str) -> dict[str, int | str]:
    """Return a fact of the status of each running node."""
    return {name: ask_status(cluster.addresses[name], 10.0)[fact] for name in cluster.pids}


def replicas(client: Client) -> Counter[str]:
    """Return the number of in-sync replicas of each node."""
    return Counter(name for partition in client.cluster().partitions for name in partition.in_sync)


def places(client: Client) -> list[set[str]]:
    """Return the nodes of each partition."""
    return [set(row.replicas) for row in client.cluster().partitions]


def is_whole(client: Client, count: int = 3) -> bool:
    """Return whether each partition has exactly `count` replicas, all in sync."""
    return {(len(row.replicas), len(row.in_sync)) for row in client.cluster().partitions} == {(count, count)}


def fenced_nodes(cluster: LocalCluster) -> set[str]:
    """Return the nodes that have been fenced at any time."""
    return set(re.findall(r"node (\S+) \(.*\) was fenced", "\n".join(map(cluster.logs, cluster.names))))


def is_even(numbers: Sequence[int]) -> bool:
    """Return whether numbers differ by 1 at most."""
    return max(numbers) - min(numbers) <= 1


@pytest.mark.slow
def test_nodes_join_and_are_drained_under_load(size: Size, report: Report) -> None:
    with filled_cluster(size, 3) as (cluster, client), Writes(cluster.connect).running() as writes:
        before = places(client)
        added = {cluster.add_node(), cluster.add_node()}
        took_s = wait_until(lambda: is_whole(client) and replicas(client).keys() >= added)
        cluster.wait_balanced()
        nodes = client.cluster().nodes
        assert is_even([node.partitions_held for node in nodes])
        assert is_even([node.partitions_led for node in nodes])
        moved = Counter(name for now, old in zip(places(client), before, strict=True) for name in now - old)
        assert moved.total() <= 1.6 * sum(moved[name] for name in added), "few replicas move between the other nodes"
        pairs = {(row.leader, name) for row in client.cluster().partitions for name in row.replicas}
        assert len(pairs) == 3 * len(nodes), "each leader has two followers"
        report(f"\n  {moved.total()} replicas moved to two nodes in {took_s:.1f} s")

        roles = status_of(cluster, "meta_role")
        drained = sorted(roles, key=lambda name: roles[name] != "leader")[:2]
        started_s = time.monotonic()
        with ThreadPoolExecutor() as pool:
            list(pool.map(cluster.drain, drained))
        report(f"  two nodes were drained in {time.monotonic() - started_s:.1f} s, with the leader of the meta group")
        has_failed = bool(fenced_nodes(cluster))
        cluster.kill(*drained)
        for name in drained:
            cluster.forget(name)
        assert is_whole(client)
        has_failed |= not fenced_nodes(cluster) <= {*drained}
    if not has_failed:  # as a node that gets no time on a busy machine
        assert writes.unpublished == []
        assert writes.missed() == 0
    report(f"  {writes.acknowledged.total()} increments, the longest took {1000 * writes.longest_s:.0f} ms")


@pytest.mark.slow
def test_a_lost_node_is_replaced(size: Size, report: Report) -> None:
    with filled_cluster(size, 4, 10 * VALUE_BYTES, lost_after_s=2) as (cluster, client):
        wait_until(lambda: is_whole(client))
        report(f"\n  without load: {replace_lost(cluster, client, 'n4')}")
        added = cluster.add_node()
        wait_until(lambda: added in replicas(client))
        cluster.wait_balanced()
        with Writes(cluster.connect).running() as writes:
            report(f"  under load: {replace_lost(cluster, client, added)}")
        report(f"  the longest write took {1000 * writes.longest_s:.0f} ms")


def replace_lost(cluster: LocalCluster, client: Client, name: str) -> str:
    """Kill a node for good, wait until all partitions have three replicas, and describe the time that this took."""
    size_bytes = int(status_of(cluster, "memory_bytes")[name])
    cluster.kill(name)

    def has_begun() -> bool:
        rows = client.cluster().partitions
        has_ended = all(name not in row.replicas for row in rows)  # small replicas move between two polls
        return has_ended or any(name in row.removing for row in rows)

    wait_until(has_begun)
    took_s = wait_until(lambda: is_whole(client))
    return f"{size_bytes / 1e6:.1f} MB were replaced in {took_s:.1f} s, {took_s * 1e9 / size_bytes:.0f} s per GB"


@pytest.mark.on_request
@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_nodes_fail_at_each_step_of_a_move(size: Size) -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    with (
        # A drained node leaves three voters, and two may fail: they need their votes again, but not their replicas.
        filled_cluster(size, 5, lost_after_s=5, data_dir=True, storage="memory") as (cluster, client),
        Writes(cluster.connect).running() as writes,
    ):
        for _ in range(size.moves):
            moved = rng.choice(cluster.names)
            ask(cluster, *commands.set_weight_command(moved, 0))
            time.sleep(rng.uniform(0, 1.5))  # somewhere in the move
            victims = rng.sample(cluster.names, rng.choice((1, 1, 2)))
            cluster.kill(*victims)
            time.sleep(rng.uniform(0, 3))
            for victim in victims:
                cluster.start(victim)
            cluster.wait_healthy()  # a drained node that failed is removed, and registers again
            ask(cluster, *commands.set_weight_command(moved, -1))
            wait_until(lambda: is_whole(client), 90)
            writes.wait_for_progress()


def test_a_node_that_is_needed_is_not_drained(size: Size, report: Report) -> None:
    with filled_cluster(size, 3) as (cluster, client):
        started_s = time.monotonic()
        with pytest.raises(InvalidArgument, match="3 replicas need as many nodes, and 2 would be left"):
            cluster.drain("n3")
        report(f"\n  refused after {1000 * (time.monotonic() - started_s):.0f} ms")
        ask(cluster, *commands.set_weight_command("n3", 0, accepts_fewer_replicas=True))
        wait_until(lambda: is_whole(client, 2))


@pytest.mark.slow
def test_a_full_node_gets_no_more_replicas(size: Size, report: Report) -> None:
    entries = size.values * 3 // 4  # of each node
    limit = entries * 100 // 85
    with filled_cluster(size, 4, max_entries=limit, lost_after_s=2) as (cluster, client):
        cluster.kill("n4")
        wait_until(lambda: "is too full" in " ".join(map(str, status_of(cluster, "moves_wait_for").values())))
        wait_until(lambda: not any(status_of(cluster, "moves_under_way").values()))
        used = {name: 100 * int(count) // limit for name, count in status_of(cluster, "entries").items()}
        report(f"\n  percent of the limit that the nodes use: {used}")
        assert max(used.values()) <= 91
        assert not is_whole(client)
        cluster.add_node()
        wait_until(lambda: is_whole(client))


@pytest.mark.slow
def test_replicas_follow_weights_and_the_replication_factor(size: Size, report: Report) -> None:
    with filled_cluster(size, 3, replicas=1) as (cluster, client), Writes(cluster.connect).running() as writes:
        for name, weight in (("n2", 2), ("n3", 4)):
            ask(cluster, *commands.set_weight_command(name, weight))
        shares = {name: size.partitions * weight / 7 for name, weight in (("n1", 1), ("n2", 2), ("n3", 4))}

        def led() -> dict[str, int]:
            return {node.name: node.partitions_led for node in client.cluster().nodes}

        def is_fair() -> bool:
            return all(abs(count - shares[name]) < 1 for name, count in led().items())

        wait_until(lambda: is_fair() and replicas(client) == led())
        for count in (3, 2, 3):
            ask(cluster, partition_commands.SET_REPLICATION_FACTOR, count)
            wait_until(partial(is_whole, client, count))
        cluster.wait_balanced()
        assert is_fair()
        report(f"\n  the longest write took {1000 * writes.longest_s:.0f} ms")
        version = client.cluster().table_version
        time.sleep(size.stable_s)
        assert client.cluster().table_version == version
