"""What a test can do with a cluster of real nodes, whether these are processes or containers.

`LocalCluster` and `ContainerCluster` inherit their common methods from here, so that each has one meaning.
"""

import atexit
import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Protocol, Self

from gimmal.admin.comparison import ReplicasReport, compare_replicas
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.calls.arguments import count_of, parse_queue_name
from gimmal.client.calls.commands import Key, encode_key
from gimmal.client.calls.numbers import Duration, seconds
from gimmal.client.options import KeySource
from gimmal.client.sync.client import Client, connect
from gimmal.errors import ClientClosed, InvalidArgument, NoRoute
from gimmal.hashing import check_partitions, key_slot, partition_of
from gimmal.node.net.faults import DELAY_MAX_S
from gimmal.system.ports import NodeAddresses
from gimmal.testing.node_checks import NodeChecks, NodeProcess, check_left
from gimmal.wire.limits import SHARDS_MAX

SIGKILL: Final = 9
"""The module `signal` lacks it on Windows, where a test can still kill a container."""

START_TIMEOUT_S: Final = 60.0
MOVE_TIMEOUT_S: Final = 120.0
_LEADERS_LAST_S: Final = 1.0
_STOP_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.2
_TAIL_LINES: Final = 20


class Faults(Protocol):
    """Injects network faults. The methods are those of `ControlledCluster`, which has checked their arguments."""

    def isolate(self, name: str, *, clients: bool) -> None:
        """Cut a node off."""

    def partition(self, first: tuple[str, ...], second: tuple[str, ...], *, one_way: bool) -> None:
        """Cut the links between two groups of nodes."""

    def slow(self, sender: str, receiver: str, delay_s: float) -> None:
        """Delay a link."""

    def heal(self) -> None:
        """End all faults."""


class ControlledCluster(ABC):
    """Nodes named n1, n2 and so on, which a test starts, stops and separates. A subclass sets the attributes below."""

    _key: KeySource
    _checks: NodeChecks
    _faults: Faults

    def __init__(self, nodes: int, partitions: int) -> None:
        _check_size(nodes, partitions)
        self.names: tuple[str, ...] = tuple(f"n{number}" for number in range(1, nodes + 1))
        self._places: dict[str, NodeAddresses] = {}
        self._processes: dict[str, NodeProcess] = {}  # of the nodes that the test has not stopped or killed
        self._last_number = nodes
        self._leaders: tuple[str | None, ...] = ()
        self._leaders_until = 0.0
        self._pid = os.getpid()
        self._is_closed = False
        self._exemptions = ExitStack()

    @abstractmethod
    def _join(self, name: str) -> None:
        """Start a new node, and wait until it has joined the others."""

    @abstractmethod
    def _start_process(self, name: str) -> NodeProcess: ...

    @abstractmethod
    def _set_paused(self, name: str, *, is_paused: bool) -> None: ...

    @abstractmethod
    def _read_log(self, name: str) -> str: ...

    @abstractmethod
    def _remove_nodes(self) -> None:
        """Remove all nodes with their files. It may be called again."""

    # -- starting -------------------------------------------------------------------------------------------

    def add_node(self) -> str:
        """Start another node, wait until it has joined the cluster, and return its name.

        Raises:
            NoRoute: it did not join within 60 s, or a `start_timeout`. The message has the last lines of its log.
        """
        self._check_open()
        self._last_number += 1
        name = f"n{self._last_number}"
        self.names = (*self.names, name)
        self._join(name)
        return name

    def start(self, name: str) -> None:
        """Start a stopped or killed node again, with the same name, addresses and data directory.

        This does not wait until the node serves: call `wait_healthy`.

        Raises:
            InvalidArgument: the node is running.
        """
        self._check_name(name)
        if name in self._processes:
            raise InvalidArgument(f"cannot start node {name}: it is running; use restart(), or stop or kill it first")
        self._run(name)

    def restart(self, name: str) -> None:
        """Kill a node if it is running, and start it again."""
        self._check_name(name)
        if name in self._processes:
            self.kill(name)
        self._run(name)

    def _run(self, name: str) -> None:
        self._processes[name] = self._start_process(name)
        self._leaders_until = 0.0

    # -- health ---------------------------------------------------------------------------------------------

    def wait_healthy(self, timeout: Duration = START_TIMEOUT_S) -> None:
        """Wait until the cluster has recovered so far that it can lose another node. `timeout` is in seconds.

        By then all running nodes serve requests, hold leases, have the same cluster table and agree on who is alive,
        and the meta group has all its voters. In a `LocalCluster`, a node that counts as slow because of past faults
        is spared its wait, which would otherwise double with each test that shares the cluster.

        Raises:
            NoRoute: a node has exited by itself, or is not ready in time. The message has the last lines of its log.
        """
        self._check_open()
        self._checks.wait(self._checks.check_healthy, timeout)
        self._leaders_until = 0.0

    # -- replicas of nodes that join and leave --------------------------------------------------------------

    def wait_balanced(self, timeout: Duration = MOVE_TIMEOUT_S) -> None:
        """Wait until all replicas are in sync, and replicas and leaders are spread evenly over the nodes.

        A failed node keeps its replicas for a minute in case it returns. To avoid that wait, `forget` it first.
        All running nodes have to take part, so `resume` and `heal` before you call this.

        Raises:
            NoRoute: the cluster is not balanced in time. The message says what is missing.
        """
        with self.connect() as client:
            self._checks.wait(lambda: self._checks.check_balanced(client, self.names[0]), timeout, _POLL_INTERVAL_S)
        self._leaders_until = 0.0

    def drain(self, name: str, timeout: Duration = MOVE_TIMEOUT_S) -> None:
        """Move a running node's replicas and its vote to the other nodes, and wait for that. You can then `stop` it.

        Raises:
            InvalidArgument: too few other nodes are left for the replicas.
            NoRoute: the node is not empty in time.
        """
        self._running(name)
        self._remove_replicas(name, timeout, is_failed=False)

    def forget(self, name: str, timeout: Duration = MOVE_TIMEOUT_S) -> None:
        """Remove a stopped or killed node for good, and wait until the others have its replicas.

        Raises:
            InvalidArgument: the node is running, or no other one is.
            NoRoute: the cluster has not removed it in time.
        """
        self._check_name(name)
        if name in self._processes:
            raise InvalidArgument(f"cannot forget node {name}: it is running; drain it, or kill it first")
        self._remove_replicas(name, timeout, is_failed=True)
        self.names = tuple(other for other in self.names if other != name)
        del self._places[name]

    def _remove_replicas(self, name: str, timeout: Duration, *, is_failed: bool) -> None:
        others = [self._places[other].client for other in self._processes if other != name]
        if not others:
            raise InvalidArgument(f"cannot remove the replicas of node {name}: no other node is running")
        with self.connect() as client:
            drain = partial(self._checks.drain_node, client, others[0], name, is_failed=is_failed)
            self._checks.wait(drain, timeout, _POLL_INTERVAL_S)
            self._checks.wait(lambda: check_left(client, name, is_removed=is_failed), timeout, _POLL_INTERVAL_S)
        self._leaders_until = 0.0

    # -- clients and partitions -----------------------------------------------------------------------------

    @property
    def seeds(self) -> str:
        """The client addresses of all nodes, as an argument for `gimmal.connect`."""
        return ",".join(place.client for place in self._places.values())

    @property
    def addresses(self) -> dict[str, str]:
        """The client address of each node, by name."""
        return {name: place.client for name, place in self._places.items()}

    @property
    def pids(self) -> dict[str, int]:
        """The process ids of the running nodes, including paused ones, by name."""
        running = {name: self._processes[name] for name in self.names if name in self._processes}
        return {name: process.pid for name, process in running.items() if process.poll() is None}

    def exit_status(self, name: str) -> int | None:
        """Return the exit status of a node that has ended by itself, or minus the number of the signal that ended it.

        The result is None while the node runs, and after `stop` or `kill`.
        """
        self._check_name(name)
        return self._processes[name].poll() if name in self._processes else None

    def connect(self, **options: Any) -> Client:
        """Return a client of this cluster. `options` are those of `gimmal.connect`."""
        self._check_open()
        return connect(self.seeds, **{"key_file": self._key, **options})

    def connect_async(self, **options: Any) -> AsyncClient:
        """Return an asyncio client of this cluster. `options` are those of `gimmal.connect_async`."""
        self._check_open()
        return connect_async(self.seeds, **{"key_file": self._key, **options})

    def leader_of(self, key: Key) -> str:
        """Return the name of the node that leads a key's partition.

        One cluster table answers all calls for a second, so that a search through many keys is fast. To see a
        failover, repeat the call until it names another node.

        Raises:
            NoRoute: no node replied, or the partition has no leader now.
        """
        return self._find_leader(encode_key(key), f"key {key!r}")

    def leader_of_queue(self, name: Key, shard: int = 0) -> str:
        """Return the name of the node that leads the partition of a queue shard, as `leader_of` does for a key.

        Raises:
            NoRoute: no node replied, or the partition has no leader now.
            InvalidArgument: the queue cannot have this shard. With a hash tag in its name, it has only shard 0.
        """
        place = parse_queue_name(name)
        count_of("shard", shard, 0 if place.is_tagged else SHARDS_MAX - 1, min_value=0)
        return self._find_leader(place.key(shard), f"shard {shard} of queue {name!r}")

    def _find_leader(self, key: bytes, what: str) -> str:
        self._check_open()
        if time.monotonic() >= self._leaders_until:
            # A node that is cut off would still name itself as the leader.
            with connect(self._checks.seeds_with_newest_table() or self.seeds, key_file=self._key) as client:
                self._leaders = tuple(row.leader for row in client.cluster().partitions)
            self._leaders_until = time.monotonic() + _LEADERS_LAST_S
        leader = self._leaders[partition_of(key_slot(key), len(self._leaders))]
        if leader is None:
            raise NoRoute(f"cannot find the leader of {what}: its partition has no leader now; retry")
        return leader

    def compare_replicas(self, timeout: Duration = 5.0) -> ReplicasReport:
        """Check that the replicas on the running nodes have the same data. Clients may write meanwhile.

        In the result, `equal` is the number of partitions whose replicas match, and `differing` lists those that do
        not. `unsettled` has those that could not be compared, because a replica is still catching up.

        Raises:
            NoRoute: a node did not reply within `timeout` seconds.
        """
        self._check_open()
        addresses = {name: self.addresses[name] for name in self.pids}
        return compare_replicas(addresses, seconds("timeout", timeout), self._key)

    def logs(self, name: str) -> str:
        """Return the complete log of a node."""
        self._check_name(name)
        return self._read_log(name)

    def log_tail(self, name: str) -> str:
        """Return the last 20 lines of a node's log."""
        return tail_of(self.logs(name))

    # -- faults ---------------------------------------------------------------------------------------------

    def stop(self, name: str) -> None:
        """Stop a node with SIGTERM, and wait until it has exited.

        Subscribers that are behind get 8 s for their backlog.

        Raises:
            NoRoute: it did not exit within 10 s and was killed. The message has the last lines of its log.
        """
        process = self._running(name)
        for share in (0.8, 0.2):  # the second signal ends the sending
            process.send_signal(signal.SIGTERM)
            self._set_paused(name, is_paused=False)
            with suppress(subprocess.TimeoutExpired):
                process.wait(share * _STOP_TIMEOUT_S)
                self._has_ended(name)
                return
        self.kill(name)
        raise NoRoute(
            f"node {name} did not exit within {_STOP_TIMEOUT_S:g} s of SIGTERM and was killed; {self._shown_log(name)}"
        )

    def kill(self, *names: str) -> None:
        """Kill nodes with SIGKILL, all at the same time. This also works for paused nodes."""
        processes = {name: self._running(name) for name in names}
        self._kill_all(list(processes.values()))
        for name, process in processes.items():
            process.wait()
            self._has_ended(name)

    def _kill_all(self, processes: list[NodeProcess]) -> None:
        for process in processes:
            process.send_signal(SIGKILL)

    def pause(self, name: str) -> None:
        """Pause a node until `resume`. Its sockets still accept connections, but it does not reply."""
        self._running(name)
        self._set_paused(name, is_paused=True)

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        self._running(name)
        self._set_paused(name, is_paused=False)

    def isolate(self, name: str, *, clients: bool = False) -> None:
        """Drop all messages between a node and the other nodes until `heal`. With `clients`, cut clients off too.

        Connections stay open and report no errors, as in a network that drops packets.
        """
        self._check_name(name)
        self._faults.isolate(name, clients=clients)

    def partition(self, first: Iterable[str], second: Iterable[str], *, one_way: bool = False) -> None:
        """Drop all messages between two groups of nodes until `heal`, as `isolate` does.

        With `one_way`, only messages from the first group to the second are dropped.

        Raises:
            InvalidArgument: a node is in both groups, or a group is empty.
        """
        self._check_open()
        first, second = tuple(first), tuple(second)
        for name in (*first, *second):
            self._check_name(name)
        for name in first:
            if name in second:
                raise InvalidArgument(f"cannot partition the cluster: node {name} is in both groups; name it in one")
        if not first or not second:
            raise InvalidArgument("cannot partition the cluster: a group is empty; name at least one node in each")
        self._faults.partition(first, second, one_way=one_way)

    def slow(self, sender: str, receiver: str, delay: Duration) -> None:
        """Delay each message from one node to another by `delay` seconds (0 to 60) until `heal`.

        The order of the messages is kept.

        Raises:
            InvalidArgument: the delay is out of range, or both are the same node.
        """
        self._check_name(sender)
        self._check_name(receiver)
        if sender == receiver:
            raise InvalidArgument(
                f"cannot delay messages from node {sender} to itself: name another node as the receiver"
            )
        self._faults.slow(sender, receiver, seconds("delay", delay, DELAY_MAX_S))

    def heal(self) -> None:
        """End all faults of the network and of disks. Paused and stopped nodes stay so."""
        self._check_open()
        self._faults.heal()

    # -- closing --------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Stop all nodes, and remove their logs and temporary data. In a forked process, this does nothing."""
        if self._pid != os.getpid():
            return
        self._is_closed = True
        self._remove_nodes()  # if Ctrl-C interrupts it, the next call, or that at exit, completes it
        self._processes.clear()
        self._exemptions.close()
        atexit.unregister(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and not self._is_closed:
            for name in self.names:
                error.add_note(f"node {name}: {self._shown_log(name)}")
        self.close()

    # -- checks and logs ------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed(f"the cluster was closed: create a new {type(self).__name__}")

    def _check_name(self, name: str) -> None:
        self._check_open()
        if name not in self._places:
            raise InvalidArgument(f"unknown node {name!r}: the nodes are {', '.join(self.names)}")

    def _running(self, name: str) -> NodeProcess:
        self._check_name(name)
        if name not in self._processes:
            raise InvalidArgument(f"node {name} is not running: it was stopped or killed; start it first")
        return self._processes[name]

    def _has_ended(self, name: str) -> None:
        del self._processes[name]
        self._leaders_until = 0.0

    def _shown_log(self, name: str) -> str:
        tail = tail_of(self._read_log(name))
        return f"its log ends with:\n{tail}" if tail else "its log is empty"


def tail_of(log: str) -> str:
    """Return the last lines of a text, without the final line break."""
    return "\n".join(log.splitlines()[-_TAIL_LINES:])


def _check_size(nodes: int, partitions: int) -> None:
    if nodes < 1:
        raise InvalidArgument(f"cannot start a cluster of {nodes} nodes: it needs at least 1")
    try:
        check_partitions(partitions)
    except ValueError as reason:
        raise InvalidArgument(f"cannot start a cluster: {reason}") from None
