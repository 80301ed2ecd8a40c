"""A cluster of real node processes on free loopback ports, for tests and demonstrations.

`close` ends the nodes and removes their logs and temporary data directories. This also happens when the process that
created the cluster ends, even if it is killed. Forked processes can use the cluster, but not close it.

The cluster keeps three kinds of files: the logs of its nodes (`NodeLogs`), their keys and access file (`ClusterKeys`),
and the injected network faults (`FaultLog`).
"""

import atexit
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self

from gimmal.client.admin.requests import ReplicasReport, compare_replicas
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.arguments import count_of, parse_queue_name
from gimmal.client.commands import Key, encode_key
from gimmal.client.numbers import Duration, seconds
from gimmal.client.options import NO_KEY, exempt_from_credentials
from gimmal.client.sync.client import Client, connect
from gimmal.errors import ClientClosed, InvalidArgument, NoRoute
from gimmal.hashing import PARTITIONS_DEFAULT, check_partitions, key_slot, partition_of
from gimmal.node.net.faults import DELAY_MAX_S, STAMP_BYTES, FaultKind
from gimmal.security.access import Access
from gimmal.security.access_text import with_key
from gimmal.security.key_files import client_key_text, cluster_key_text, write_new
from gimmal.security.key_pairs import ClientKey, ClusterKey, KeyPair, check_name
from gimmal.system.calls import wait_until_stopped
from gimmal.system.ports import NodeAddresses, can_listen, free_places
from gimmal.testing.node_checks import NodeChecks, check_left
from gimmal.testing.places import places_from
from gimmal.testing.processes import ProcessGroup
from gimmal.wire.limits import SHARDS_MAX

_TAIL_LINES: Final = 20


class NodeLogs:
    """The log files of the nodes: one for each name."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def file(self, name: str) -> Path:
        """Return the file that the output of a node goes to."""
        return self._directory / f"{name}.log"

    def read(self, name: str) -> str:
        """Return the complete log of a node; empty if it has none."""
        file = self.file(name)
        return file.read_text(errors="backslashreplace") if file.exists() else ""

    def shown(self, name: str) -> str:
        """Return the end of a log, for error messages."""
        tail = tail_of(self.read(name))
        return f"its log ends with:\n{tail}" if tail else "its log is empty"


def tail_of(log: str) -> str:
    """Return the last lines of a text, without the final line break."""
    return "\n".join(log.splitlines()[-_TAIL_LINES:])


HTTP_PASSWORD: Final = "gimmal-local-cluster"  # noqa: S105 - for tests on loopback


class ClusterKeys:
    """A key that the nodes share, and clients with keys of their own. `flags` are those of every node."""

    def __init__(self, directory: Path) -> None:
        self.cluster = ClusterKey((KeyPair.create(),))
        self.access_file = directory / "access.toml"
        self._directory = directory
        write_new(directory / "cluster.key", cluster_key_text(self.cluster))
        self.access_file.touch()
        self.flags = [f"--cluster-key-file={directory / 'cluster.key'}", f"--access-file={self.access_file}"]
        write_new(directory / "http.password", HTTP_PASSWORD)
        self.flags.append(f"--http-password-file={directory / 'http.password'}")

    def add(self, name: str, permissions: dict[str, Sequence[str] | bool]) -> Path:
        """Make a key for a client, and add it to the access file; return the key file."""
        key = ClientKey(name, KeyPair.create(), self.cluster.publics)
        try:
            check_name(name)
            text = with_key(self.access_file.read_text(encoding="utf-8"), name, key.pair.public, permissions)
        except ValueError as reason:
            raise InvalidArgument(f"cannot create a key file for client {name!r}: {reason}") from None
        file = self._directory / f"{name}.key"
        write_new(file, client_key_text(key))
        self.replace_access(text)
        return file

    def digest(self) -> str:
        """Return the digest of the access file, which nodes report when they use it."""
        return Access.parse(self.access_file.read_text(encoding="utf-8")).digest

    def replace_access(self, text: str) -> None:
        """Replace the content of the access file at once."""
        changed = self.access_file.with_suffix(".new")
        changed.write_text(text, encoding="utf-8")
        changed.replace(self.access_file)


class FaultLog:
    """A new file of faults, which all nodes that were started with `flags` read (`gimmal.node.net.faults`).

    When a method returns, its fault applies to these nodes. The file keeps all faults since the cluster was created. So
    a node that is restarted, or that was paused when a fault was written, applies the same faults as the others.

    Without `is_enabled`, there are no flags, and each fault raises `InvalidArgument`.
    """

    def __init__(self, file: Path, *, is_enabled: bool = True) -> None:
        self._has_delays = False
        self.file = file
        self.flags = [f"--testing-faults={file}"] if is_enabled else []
        file.touch(mode=0o600)
        file.write_bytes(bytes(STAMP_BYTES))

    def add_node(self, name: str, peer: str) -> None:
        """Write the peer address of a node; call it before the node starts."""
        self._write(FaultKind.NODE, name, peer)

    def isolate(self, name: str, *, clients: bool) -> None:
        """Drop all messages between a node and the others; with `clients`, also those between it and clients."""
        self._write(FaultKind.ISOLATE, name, clients)

    def partition(self, first: tuple[str, ...], second: tuple[str, ...], *, one_way: bool) -> None:
        """Drop all messages between two groups of nodes; with `one_way`, only those from the first to the second.

        Raises:
            InvalidArgument: a group is empty, or a node is in both.
        """
        for name in first:
            if name in second:
                raise InvalidArgument(f"cannot partition the cluster: node {name} is in both groups; name it in one")
        if not first or not second:
            raise InvalidArgument("cannot partition the cluster: a group is empty; name at least one node in each")
        self._write(FaultKind.CUT, first, second, one_way)

    def slow(self, sender: str, receiver: str, delay: Duration) -> None:
        """Delay each message from one node to another by `delay` seconds.

        Raises:
            InvalidArgument: both are the same node, or the delay is not 0 to 60 s.
        """
        if sender == receiver:
            raise InvalidArgument(
                f"cannot delay messages from node {sender} to itself: name another node as the receiver"
            )
        self._write(FaultKind.SLOW, sender, receiver, seconds("delay", delay, DELAY_MAX_S))
        self._has_delays = True

    def slow_disk(self, name: str, delay: Duration) -> None:
        """Delay each sync of a node by `delay` seconds."""
        self._write(FaultKind.SLOW_DISK, name, seconds("delay", delay, DELAY_MAX_S))
        self._has_delays = True

    def heal(self) -> None:
        """End all faults."""
        self._write(FaultKind.HEAL)
        self._has_delays = False

    def forgive(self) -> None:
        """Make the nodes forget which of them were slow, unless a delay is still in force."""
        if self.flags and not self._has_delays:
            self._write(FaultKind.FORGIVE)

    def _write(self, word: FaultKind, *rest: object) -> None:
        if not self.flags and word is not FaultKind.NODE:
            raise InvalidArgument(
                "cannot change network faults: the nodes run without fault injection; use network_faults=True"
            )
        # Each is one unbuffered write, so that a forked process can write faults too.
        try:
            with self.file.open("ab", buffering=0) as file:
                file.write(json.dumps([word, *rest]).encode() + b"\n")
        finally:  # nodes read the file only after a new stamp, also if a signal handler has raised
            with self.file.open("r+b", buffering=0) as file:
                file.write(os.urandom(STAMP_BYTES))


START_TIMEOUT_S: Final = 60.0
MOVE_TIMEOUT_S: Final = 120.0
_PORT_ATTEMPTS: Final = 5
_LEADERS_LAST_S: Final = 1.0
_STOP_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.2


class LocalCluster:
    """A cluster of real node processes on this machine, named n1, n2 and so on, in which tests can cause failures.

    All nodes are ready when the constructor returns. Use the cluster in a `with` block, or call `close`.
    The nodes ignore the `GIMMAL_...` variables of your shell. Without `auth`, so do the clients of `seeds`, also in
    child processes.

    - `nodes` is the number of nodes. Each partition has `replicas` replicas, at most one per node.
    - `zones` spreads the nodes over that many zones in turn: n1 is in z1, n2 in z2, and so on.
    - `data_dir=True` gives each node a temporary data directory, which survives a restart of the node. If you pass a
      path, the directories are created there and kept, for a later cluster with at least as many nodes.
    - `auth=True` turns on authentication and encryption. `connect` then uses the cluster's own credentials, which have
      all permissions.
    - `http=True` makes the nodes serve metrics and the live page at `urls`.
    - `listen` is a loopback `HOST[:PORT]` for n1, instead of a free port. Each further node is 10 ports higher.
    - `network_faults=False` runs the nodes as in production, without the cost of fault injection. `isolate`,
      `partition`, `slow`, `slow_disk` and `heal` are then refused.
    - `max_entries`, `max_memory` (bytes, or text such as `"512mb"`), `policy`, `subscriber_backlog`, `on_total_loss`,
      `lost_after_s`, `storage`, `fsync` and `log_level` are passed to every node as its settings.

    Raises:
        InvalidArgument: an argument is out of range.
        NoRoute: a node did not start within 60 s; the message has the last lines of its log.

    Example:
        ```python
        from gimmal.testing import LocalCluster

        with LocalCluster(nodes=3) as cluster, cluster.connect() as client:
            client.set("key", "value")
            cluster.isolate(cluster.leader_of("key"))
            # the code under test
            cluster.heal()
            cluster.wait_healthy()
            assert client.get("key") == "value"
        ```
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        max_entries: int | None = None,
        max_memory: int | str | None = None,
        policy: Literal["refuse", "lru"] = "refuse",
        subscriber_backlog: int | str | None = None,
        partitions: int = PARTITIONS_DEFAULT,
        replicas: int = 3,
        zones: int = 0,
        on_total_loss: Literal["refuse", "empty"] | None = None,
        lost_after_s: Duration | None = None,
        listen: str | None = None,
        data_dir: bool | str | os.PathLike[str] = False,
        storage: Literal["memory", "disk"] | None = None,
        fsync: Literal["always", "interval"] | None = None,
        auth: bool = False,
        http: bool = False,
        network_faults: bool = True,
        log_level: Literal["debug", "info", "warning", "error"] = "info",
    ) -> None:
        _check_size(nodes, partitions)
        self.names: tuple[str, ...] = tuple(f"n{number}" for number in range(1, nodes + 1))
        self._zones = zones
        self._listen = listen
        self._has_http = http
        self._has_data_dirs = bool(data_dir)
        self._kept_data = None if isinstance(data_dir, bool) else Path(data_dir).absolute()
        settings = {
            "partitions": partitions,
            "replicas": replicas,
            "on-total-loss": on_total_loss,
            "max-entries": max_entries,
            "max-memory": max_memory,
            "policy": policy,
            "subscriber-backlog": subscriber_backlog,
            "lost-after-s": lost_after_s.total_seconds() if isinstance(lost_after_s, timedelta) else lost_after_s,
            "storage": storage,
            "fsync": fsync,
            "log-level": log_level,
        }
        self._flags = [f"--{name}={value}" for name, value in settings.items() if value is not None]
        self._places: dict[str, NodeAddresses] = {}
        self._arguments: dict[str, list[str]] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._last_number = nodes
        self._leaders: tuple[str | None, ...] = ()
        self._leaders_until = 0.0
        self._pid = os.getpid()
        self._is_closed = False
        self._exemptions = ExitStack()
        self._group = ProcessGroup(Path(tempfile.mkdtemp(prefix="gimmal-")))
        self._logs = NodeLogs(self._group.directory)
        self._keys = ClusterKeys(self._group.directory) if auth else None
        self._key = self._keys.cluster.as_client() if self._keys is not None else NO_KEY
        self._flags += self._keys.flags if self._keys is not None else []
        self._faults = FaultLog(self._group.directory / "faults", is_enabled=network_faults)
        self._checks = NodeChecks(self._places, self._processes, self._logs.shown, self._key, self._faults.forgive)
        atexit.register(self.close)
        try:
            self._start_all()
        except BaseException:
            self.close()
            raise

    # -- starting -------------------------------------------------------------------------------------------

    def _start_all(self) -> None:
        for attempt in range(1, _PORT_ATTEMPTS + 1):
            self._places.update(zip(self.names, self._new_places(len(self.names)), strict=True))
            cluster_flags = [f"--expect={len(self.names)}", *self._join(self.names)]
            for name in self.names:
                self._launch(name, cluster_flags)
            try:
                self.wait_healthy(START_TIMEOUT_S)
                if self._checks.are_own_nodes(START_TIMEOUT_S):
                    return
            except NoRoute:
                if attempt == _PORT_ATTEMPTS or not any(map(self._has_met_a_taken_port, self.names)):
                    raise
            self._group.kill_nodes()
            if self._kept_data is None:
                for name in self.names:
                    shutil.rmtree(self._data_dir(name), ignore_errors=True)
        raise _no_free_ports()

    def _new_places(self, count: int) -> list[NodeAddresses]:
        """Return the addresses of the `count` nodes with the highest numbers."""
        if self._listen is None:
            return free_places(count, http=self._has_http)
        return places_from(self._listen, self._last_number, http=self._has_http)[-count:]

    def add_node(self) -> str:
        """Start another node, wait until it has joined the cluster, and return its name.

        Raises:
            NoRoute: it did not join within 60 s; the message has the last lines of its log.
        """
        self._check_open()
        self._last_number += 1
        name = f"n{self._last_number}"
        joining = self._join(self.names)
        self.names = (*self.names, name)
        for _ in range(_PORT_ATTEMPTS):
            (self._places[name],) = self._new_places(1)
            self._launch(name, joining)
            try:
                self._checks.wait(lambda: self._checks.check_serving(name), START_TIMEOUT_S)
            except NoRoute:
                if not self._has_met_a_taken_port(name):
                    raise
            else:
                return name
        raise _no_free_ports()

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

    def _join(self, names: Iterable[str]) -> list[str]:
        peers = [self._places[name].peer for name in names]
        return [f"--join={','.join(peers)}"]

    def _launch(self, name: str, cluster_flags: list[str]) -> None:
        """Start a new node. `cluster_flags` are the flags by which it bootstraps or joins the cluster."""
        addresses = [f"--{setting}={address}" for setting, address in self._places[name].by_setting().items()]
        data_dir = [f"--data-dir={self._data_dir(name)}"] if self._has_data_dirs else []
        zone = [f"--zone=z{(int(name[1:]) - 1) % self._zones + 1}"] if self._zones else []
        flags = [*cluster_flags, *data_dir, *zone, *self._flags, *self._faults.flags]
        self._arguments[name] = [f"--name={name}", *addresses, *flags]
        self._faults.add_node(name, self._places[name].peer)
        if self._keys is None:
            self._exemptions.enter_context(exempt_from_credentials(self._places[name].client))
        self._run(name)

    def _run(self, name: str) -> None:
        self._processes[name] = self._group.start_node(self._arguments[name], self._logs.file(name))
        self._leaders_until = 0.0

    def _has_met_a_taken_port(self, name: str) -> bool:
        """Return whether a node has ended, and another process has a port that this cluster has chosen for it."""
        if self._listen is not None or self.exit_status(name) is None:
            return False
        return not all(map(can_listen, self._places[name].ports()))

    # -- health ---------------------------------------------------------------------------------------------

    def wait_healthy(self, timeout: Duration = START_TIMEOUT_S) -> None:
        """Wait until the cluster has recovered so far that it can lose another node. `timeout` is in seconds.

        By then all running nodes serve requests, hold leases, have the same cluster table and agree on who is alive,
        and the meta group has all its voters. With `network_faults`, a node that counts as slow because of past faults
        is spared its wait, which would otherwise double with each test that shares the cluster.

        Raises:
            NoRoute: a node has exited by itself, or is not ready in time. The message has the last lines of its log.
        """
        self._check_open()
        self._checks.wait(self._checks.check_healthy, timeout)
        self._leaders_until = 0.0

    # -- replicas of nodes that join and leave ----------------------------------------------------------------

    def wait_balanced(self, timeout: Duration = MOVE_TIMEOUT_S) -> None:
        """Wait until all replicas are in sync, and replicas and leaders are spread evenly over the nodes.

        A failed node keeps its replicas for a minute in case it returns. To avoid that wait, `forget` it first.

        Raises:
            NoRoute: the cluster is not balanced in time. The message says what is missing.
        """
        with self.connect() as client:
            self._checks.wait(lambda: self._checks.check_balanced(client, self.names[0]), timeout, _POLL_INTERVAL_S)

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
            InvalidArgument: the node is running.
            NoRoute: the cluster has not removed it in time.
        """
        self._check_name(name)
        if name in self._processes:
            raise InvalidArgument(f"cannot forget node {name}: it is running; drain it, or kill it first")
        self._remove_replicas(name, timeout, is_failed=True)
        self.names = tuple(other for other in self.names if other != name)
        del self._places[name]

    def _remove_replicas(self, name: str, timeout: Duration, *, is_failed: bool) -> None:
        with self.connect() as client:
            (address, *_) = (self._places[other].client for other in self._processes if other != name)
            drain = partial(self._checks.drain_node, client, address, name, is_failed=is_failed)
            self._checks.wait(drain, timeout, _POLL_INTERVAL_S)
            self._checks.wait(lambda: check_left(client, name, is_removed=is_failed), timeout, _POLL_INTERVAL_S)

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
    def peers(self) -> dict[str, str]:
        """The peer address of each node, by name. Use them to `--join` a node of your own."""
        return {name: place.peer for name, place in self._places.items()}

    @property
    def urls(self) -> dict[str, str]:
        """The URL of each node's live page, by name. Needs `http=True`."""
        return {name: f"http://{place.http}" for name, place in self._places.items() if place.http}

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

    def new_key_file(self, name: str, **permissions: Any) -> Path:
        """Create credentials for a client, and return their file once all running nodes accept them. Needs `auth=True`.

        `permissions` are those of the access file: `read=["page:*"]`, `subscribe=["news.*"]` or `admin=True`, for
        example.
        """
        self._check_open()
        if self._keys is None:
            raise InvalidArgument(
                f"cannot create a key file for client {name!r}: the cluster has no authentication; use auth=True"
            )
        file = self._keys.add(name, permissions)
        digest = self._keys.digest()
        self._checks.wait(lambda: self._checks.check_access(digest), START_TIMEOUT_S)
        return file

    def leader_of(self, key: Key) -> str:
        """Return the name of the node that leads a key's partition.

        Raises:
            NoRoute: no node replied, or the partition has no leader now.
        """
        return self._find_leader(encode_key(key), f"key {key!r}")

    def leader_of_queue(self, name: Key, shard: int = 0) -> str:
        """Return the name of the node that leads the partition of a queue shard.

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
            with self.connect() as client:
                self._leaders = tuple(row.leader for row in client.cluster().partitions)
            self._leaders_until = time.monotonic() + _LEADERS_LAST_S
        leader = self._leaders[partition_of(key_slot(key), len(self._leaders))]
        if leader is None:
            raise NoRoute(f"cannot find the leader of {what}: its partition has no leader now; retry")
        return leader

    def compare_replicas(self, timeout: Duration = 5.0) -> ReplicasReport:
        """Check that the replicas on the running nodes have the same data. Call it while no client is writing.

        In the result, `equal` is the number of partitions whose replicas match, and `differing` lists those that do
        not. `unsettled` has those that could not be compared, because they were written to all the time.

        Raises:
            NoRoute: a node did not reply within `timeout` seconds.
        """
        self._check_open()
        addresses = {name: self.addresses[name] for name in self.pids}
        return compare_replicas(addresses, seconds("timeout", timeout), self._key)

    def logs(self, name: str) -> str:
        """Return the complete log of a node."""
        self._check_name(name)
        return self._logs.read(name)

    def log_tail(self, name: str) -> str:
        """Return the last 20 lines of a node's log."""
        return tail_of(self.logs(name))

    # -- faults ---------------------------------------------------------------------------------------------

    def stop(self, name: str) -> None:
        """Stop a node with SIGTERM, and wait until it has exited.

        Raises:
            NoRoute: it did not exit within 10 s and was killed. The message has the last lines of its log.
        """
        process = self._running(name)
        process.terminate()
        process.send_signal(signal.SIGCONT)
        try:
            process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill(name)
            raise NoRoute(
                f"node {name} did not exit within {_STOP_TIMEOUT_S:g} s of SIGTERM and was killed; "
                f"{self._logs.shown(name)}"
            ) from None
        self._has_ended(name)

    def kill(self, *names: str) -> None:
        """Kill nodes with SIGKILL, all at the same time. This also works for paused nodes."""
        processes = {name: self._running(name) for name in names}
        for process in processes.values():
            process.kill()
        for name, process in processes.items():
            process.wait()
            self._has_ended(name)

    def pause(self, name: str) -> None:
        """Pause a node with SIGSTOP until `resume`. Its sockets still accept connections, but it does not reply."""
        process = self._running(name)
        process.send_signal(signal.SIGSTOP)
        wait_until_stopped(process.pid)  # the signal is asynchronous

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        self._running(name).send_signal(signal.SIGCONT)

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
        self._faults.partition(first, second, one_way=one_way)

    def slow(self, sender: str, receiver: str, delay: Duration) -> None:
        """Delay each message from one node to another by `delay` seconds (0 to 60) until `heal`.

        The order of the messages is kept.

        Raises:
            InvalidArgument: the delay is out of range, or both are the same node.
        """
        self._check_name(sender)
        self._check_name(receiver)
        self._faults.slow(sender, receiver, delay)

    def slow_disk(self, name: str, delay: Duration) -> None:
        """Make each sync of a node's disk take `delay` seconds longer (0 to 60) until `heal`.

        After some seconds with writes, the cluster continues without a node that is much slower than the others.

        Raises:
            InvalidArgument: the delay is out of range, or the cluster was started without `data_dir`.
        """
        self._check_name(name)
        if not self._has_data_dirs:
            raise InvalidArgument(f"cannot slow the disk of node {name}: it uses none; use data_dir=True")
        self._faults.slow_disk(name, delay)

    def heal(self) -> None:
        """End the faults of `isolate`, `partition`, `slow` and `slow_disk`. Paused and stopped nodes stay so."""
        self._check_open()
        self._faults.heal()

    # -- closing --------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Stop all nodes, and remove their logs and temporary data. In a forked process, this does nothing."""
        if self._pid != os.getpid():
            return
        self._is_closed = True
        self._group.close()  # if Ctrl-C interrupts it, the next call, or that at exit, completes it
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
                error.add_note(f"node {name}: {self._logs.shown(name)}")
        self.close()

    # -- checks and logs ------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed("the cluster was closed: create a new LocalCluster")

    def _check_name(self, name: str) -> None:
        self._check_open()
        if name not in self._places:
            raise InvalidArgument(f"unknown node {name!r}: the nodes are {', '.join(self.names)}")

    def _running(self, name: str) -> "subprocess.Popen[bytes]":
        self._check_name(name)
        if name not in self._processes:
            raise InvalidArgument(f"node {name} is not running: it was stopped or killed; start it first")
        return self._processes[name]

    def _has_ended(self, name: str) -> None:
        del self._processes[name]
        self._leaders_until = 0.0

    def _data_dir(self, name: str) -> Path:
        return self._group.directory / f"{name}.data" if self._kept_data is None else self._kept_data / name


def _check_size(nodes: int, partitions: int) -> None:
    if nodes < 1:
        raise InvalidArgument(f"cannot start a cluster of {nodes} nodes: it needs at least 1")
    try:
        check_partitions(partitions)
    except ValueError as reason:
        raise InvalidArgument(f"cannot start a cluster: {reason}") from None


def _no_free_ports() -> NoRoute:
    return NoRoute(f"cannot start nodes: other processes took their ports in {_PORT_ATTEMPTS} attempts; retry")
