"""Starts the servers of all measured systems, on free loopback ports and in temporary directories."""

import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Hashable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Literal, NamedTuple, Protocol

import redis

from benchmarks.processes import LOOPBACK, spawn, wait_for_ports, wait_until
from gimmal.hashing import PARTITIONS_DEFAULT
from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster

NODES = 3
SLOTS = 16_384
PERMISSIONS: Mapping[str, Mapping[str, object]] = {
    "admin key": {"admin": True},
    "permissions": {  # the last prefix matches
        **dict.fromkeys(("read", "write"), ("page:*", "user:*", "key:*")),
        **dict.fromkeys(("produce", "consume", "publish"), ("emails-*", "news-*", "secure-*")),
        "subscribe": True,
    },
}


class NotInstalledError(Exception):
    """A program is missing. The message is its name."""


class Servers(NamedTuple):
    """Running server processes. `commands` start them again."""

    pids: Sequence[int]
    ports: Sequence[int] = ()
    url: str = ""
    commands: Sequence[Sequence[str]] = ()


class Deployment(Hashable, Protocol):
    """The settings of some servers."""

    def start(self, stack: ExitStack) -> Servers:
        """Start servers that end with the stack, and return when they accept clients."""


def find_program(name: str) -> str:
    """Return the path of a program. Debian's scripts for RabbitMQ in /usr/sbin would change the user."""
    of_debian = "/usr/lib/rabbitmq/bin", *map(str, sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True))
    found = shutil.which(name, path=os.pathsep.join([*of_debian, *os.get_exec_path(), "/usr/sbin"]))
    if found is None:
        raise NotInstalledError(name)
    return found


def version_of(program: str) -> str:
    """Return the version of a server, such as `3.4.23`."""
    output = subprocess.check_output([find_program(program), "--version"], text=True)
    return str(re.findall(r"[0-9][0-9.]+", output)[0])


def _directory(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))


def _flags(options: Mapping[str, object]) -> list[str]:
    return [word for name, value in options.items() for word in (f"--{name}", str(value))]


@dataclass(frozen=True)
class Gimmal:
    """Nodes without fault injection. With `fsync` they use a disk; `access` names the clients' `PERMISSIONS`."""

    replicas: int = NODES
    nodes: int = NODES
    partitions: int = PARTITIONS_DEFAULT
    fsync: Literal["always", "interval"] | None = None
    access: str = ""
    max_memory: str | None = None

    def start(self, stack: ExitStack) -> Servers:
        """Start the nodes. The URL contains the key."""
        cluster = LocalCluster(
            self.nodes,
            replicas=self.replicas,
            partitions=self.partitions,
            data_dir=self.fsync is not None,
            fsync=self.fsync,
            max_memory=self.max_memory,
            auth=self.access in PERMISSIONS,
            network_faults=False,
        )
        stack.enter_context(cluster)
        key = (
            f"/?key_file={cluster.new_key_file('bench', **PERMISSIONS[self.access])}"
            if self.access in PERMISSIONS
            else ""
        )
        return Servers(list(cluster.pids.values()), url=f"gimmal://{cluster.seeds}{key}")


@dataclass(frozen=True)
class Gateway:
    """A Redis gateway in front of three nodes with disks. Its URL names a database in one partition."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the nodes and the gateway."""
        nodes = Gimmal(fsync="always").start(stack)
        (port,) = free_ports(1)
        options = {"seeds": nodes.url, "listen": f"{LOOPBACK}:{port}"}
        pid = spawn(stack, [sys.executable, "-m", "gimmal", "redis", *_flags(options)])
        wait_for_ports(port)
        return Servers([*nodes.pids, pid], [port], f"redis://{LOOPBACK}:{port}")


def _redis_command(stack: ExitStack, port: int, settings: Mapping[str, object]) -> list[str]:
    options = {"bind": LOOPBACK, "port": port, "dir": _directory(stack), "save": "", **settings}
    return [find_program("redis-server"), *_flags(options)]


def _append_only(appendfsync: str) -> dict[str, str]:
    return {"appendonly": "yes", "appendfsync": appendfsync} if appendfsync else {}


@dataclass(frozen=True)
class RedisServer:
    """One server, with an append-only file if it has `appendfsync`. It does not disconnect slow subscribers."""

    appendfsync: str = ""

    def start(self, stack: ExitStack) -> Servers:
        """Start the server."""
        (port,) = free_ports(1)
        settings = {"client-output-buffer-limit": "pubsub 0 0 0", **_append_only(self.appendfsync)}
        pid = spawn(stack, _redis_command(stack, port, settings))
        wait_for_ports(port)
        return Servers([pid], [port], f"redis://{LOOPBACK}:{port}")


@dataclass(frozen=True)
class ReplicatedRedis:
    """A master and two replicas, with append-only files if they have `appendfsync`. Clients use only the master."""

    appendfsync: str = ""

    def start(self, stack: ExitStack) -> Servers:
        """Start the servers, and wait until the replicas confirm a write."""
        ports, settings = free_ports(NODES), {"repl-diskless-sync-delay": 0, **_append_only(self.appendfsync)}
        pids = [spawn(stack, _redis_command(stack, port, settings)) for port in ports]
        wait_for_ports(*ports)
        master, *replicas = (stack.enter_context(redis.Redis(LOOPBACK, port)) for port in ports)
        for replica in replicas:
            replica.replicaof(LOOPBACK, ports[0])
        wait_until(lambda: master.incr("ready") and master.wait(NODES - 1, 100) == NODES - 1, "Redis has its replicas")
        return Servers(pids, ports[:1], f"redis://{LOOPBACK}:{ports[0]}")


@dataclass(frozen=True)
class RedisCluster:
    """As in gimmal, `replicas` includes the master. With `appendfsync` the servers use an append-only file.

    The first servers are the masters. Each further one replicates the master of its index modulo `masters`.
    """

    replicas: int = 1
    appendfsync: str = ""
    node_timeout_ms: int = 5_000
    masters: int = NODES

    def start(self, stack: ExitStack) -> Servers:
        """Start the servers, and form the cluster."""
        masters, count = self.masters, self.masters * self.replicas
        free = free_ports(2 * count)
        ports, bus_ports = free[:count], free[count:]
        settings = {
            "cluster-enabled": "yes",
            "cluster-node-timeout": self.node_timeout_ms,
            "repl-diskless-sync-delay": 0,
            "repl-ping-replica-period": 1,  # CLUSTER SLOTS omits a replica until it has received something
            **_append_only(self.appendfsync),
        }
        addresses = dict(zip(ports, bus_ports, strict=True))
        commands = [_redis_command(stack, port, {**settings, "cluster-port": bus}) for port, bus in addresses.items()]
        pids = [spawn(stack, command) for command in commands]
        wait_for_ports(*ports)
        nodes: list[Any] = [stack.enter_context(redis.Redis(LOOPBACK, port)) for port in ports]
        for index, node in enumerate(nodes):
            node.execute_command("CLUSTER SET-CONFIG-EPOCH", index + 1)
        for index, node in enumerate(nodes[:masters]):
            node.execute_command("CLUSTER ADDSLOTSRANGE", index * SLOTS // masters, (index + 1) * SLOTS // masters - 1)
            for port, bus_port in addresses.items():
                node.execute_command("CLUSTER MEET", LOOPBACK, port, bus_port)
        wait_until(lambda: all(_knows_replicas(node, [1] * masters) for node in nodes), "the nodes of Redis have met")
        for index, node in enumerate(nodes[masters:]):
            node.execute_command("CLUSTER REPLICATE", nodes[index % masters].execute_command("CLUSTER MYID"))
        wait_until(lambda: is_redis_healthy(nodes, masters), "the replicas of Redis are in sync")
        return Servers(pids, ports, commands=commands)


def _knows_replicas(node: Any, replicas: list[int]) -> bool:
    """Return whether a node serves, and knows these numbers of replicas for the slots of the masters."""
    counts = [len(addresses) for _first, _last, *addresses in node.execute_command("CLUSTER", "SLOTS")]
    return counts == replicas and node.execute_command("CLUSTER INFO")["cluster_state"] == "ok"


def is_redis_healthy(nodes: Sequence[Any], masters: int = NODES) -> bool:
    """Return whether all nodes of a Redis Cluster serve, know each other, and are in sync."""
    try:
        are_in_sync = all(node.info("replication").get("master_link_status", "up") == "up" for node in nodes)
        return are_in_sync and all(_knows_replicas(node, [len(nodes) // masters] * masters) for node in nodes)
    except redis.ConnectionError:
        return False


@dataclass(frozen=True)
class Postgres:
    """A primary and two synchronous standbys, so a commit waits until all three have synced it."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the servers. `pids` has their permanent processes, but not those for the connections of clients."""
        home, ports = _directory(stack), free_ports(NODES)
        urls = [f"postgresql://bench@{LOOPBACK}:{port}/postgres" for port in ports]
        prefix = ["env", f"--chdir={home}"]
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            shutil.chown(home, "nobody")
            prefix += [find_program("setpriv"), "--reuid=nobody", "--pdeathsig=keep"]

        def run(program: str, *arguments: str) -> str:
            return subprocess.check_output([*prefix, find_program(program), *arguments], text=True)

        def serve(port: int) -> int:
            settings = f"--synchronous_standby_names={NODES - 1} (*)", "--log_min_messages=panic"
            address = "-h", LOOPBACK, "-p", str(port)
            pid = spawn(stack, [*prefix, find_program("postgres"), "-D", str(port), "-k", "", *address, *settings])
            wait_until(lambda: not subprocess.call([find_program("pg_isready"), "-q", *address]), "PostgreSQL is ready")
            return pid

        run("initdb", "--no-sync", "--auth=trust", "--username=bench", "--no-locale", "--encoding=UTF8", str(ports[0]))
        pids = [serve(ports[0])]
        for port in ports[1:]:
            run("pg_basebackup", "-d", urls[0], "-D", str(port), "--write-recovery-conf", "--checkpoint=fast")
            pids.append(serve(port))
        run("psql", "-Xc", "CREATE TABLE ready ()", urls[0])  # waits for both standbys
        query = "SELECT pid FROM pg_stat_activity WHERE backend_type NOT IN ('client backend', 'autovacuum worker')"
        pids += [int(pid) for url in urls for pid in run("psql", "-Xtc", query, url).split()]
        return Servers(pids, ports, urls[0])


@dataclass(frozen=True)
class EtcdCluster:
    """Three members with default settings, so a write waits until two of them have synced it."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the members, and wait for their election. The first port is that of the leader."""
        home, ports = _directory(stack), free_ports(2 * NODES)
        urls = [f"http://{LOOPBACK}:{port}" for port in ports]
        members = ",".join(f"{index}={url}" for index, url in enumerate(urls[NODES:]))
        pids = []
        for index in range(NODES):
            options = {
                "name": index,
                "data-dir": home / str(index),
                "initial-cluster": members,
                **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), urls[index]),
                **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), urls[NODES + index]),
                "logger": "zap",
                "log-level": "fatal",
            }
            pids.append(spawn(stack, [find_program("etcd"), *_flags(options)]))
        wait_for_ports(*ports)
        wait_until(lambda: any(map(_leads_etcd, ports[:NODES])), "etcd has a leader")
        return Servers(pids, sorted(ports[:NODES], key=_leads_etcd, reverse=True))


def _leads_etcd(port: int) -> bool:
    with closing(HTTPConnection(LOOPBACK, port, timeout=60.0)) as connection:
        connection.request("GET", "/metrics")
        return b"etcd_server_is_leader 1" in connection.getresponse().read().splitlines()


@dataclass(frozen=True)
class NatsServer:
    """One server without JetStream."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the server."""
        (port,) = free_ports(1)
        pid = spawn(stack, [find_program("nats-server"), *_flags({"addr": LOOPBACK, "port": port, "log": os.devnull})])
        wait_for_ports(port)
        return Servers([pid], [port], f"nats://{LOOPBACK}:{port}")


@dataclass(frozen=True)
class JetStream:
    """Three NATS servers, each named by its index. With `syncs_writes` they sync each write, which needs NATS 2.10."""

    syncs_writes: bool = False

    def start(self, stack: ExitStack) -> Servers:
        """Start the servers. They accept streams after an election."""
        home, ports = _directory(stack), free_ports(2 * NODES)
        routes = [f"nats://{LOOPBACK}:{port}" for port in ports[NODES:]]
        pids = []
        for index, route in enumerate(routes):
            server = {"addr": LOOPBACK, "port": ports[index], "name": index, "log": os.devnull}
            cluster = {"cluster_name": "bench", "cluster": route, "routes": ",".join(routes)}
            flags = _flags({**server, **cluster, "store_dir": home / str(index)})
            if self.syncs_writes:
                (config := home / f"{index}.conf").write_text("jetstream { sync_interval: always }\n")
                flags += _flags({"config": config})
            pids.append(spawn(stack, [find_program("nats-server"), "--jetstream", *flags]))
        wait_for_ports(*ports)
        return Servers(pids, ports[:NODES])


@dataclass(frozen=True)
class RabbitMQ:
    """Three nodes with their own `epmd` and configuration, which share nothing with an installed service."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the nodes one after another; each joins those before it."""
        server, home = find_program("rabbitmq-server"), _directory(stack)
        epmd_port, *ports = free_ports(1 + 2 * NODES)
        names = [f"bench-{port}@localhost" for port in ports[:NODES]]
        peers = [f"classic_config.nodes.{number} = {name}" for number, name in enumerate(names, 1)]
        formation = ["peer_discovery_backend = classic_config", *peers]
        (home / "rabbitmq.conf").write_text("".join(f"cluster_formation.{line}\n" for line in formation))
        (home / "plugins").write_text("[].\n")
        (home / ".erlang.cookie").write_text(secrets.token_hex(16))
        (home / ".erlang.cookie").chmod(0o400)
        spawn(stack, [find_program("epmd"), "-port", str(epmd_port), "-address", LOOPBACK])
        pids = []
        for index, name in enumerate(names):
            variables = {
                "HOME": home,
                "ERL_EPMD_PORT": epmd_port,
                "RABBITMQ_NODENAME": name,
                "RABBITMQ_NODE_IP_ADDRESS": LOOPBACK,
                "RABBITMQ_NODE_PORT": ports[index],
                "RABBITMQ_DIST_PORT": ports[NODES + index],
                "RABBITMQ_CONF_ENV_FILE": home / "none",
                "RABBITMQ_CONFIG_FILE": home / "rabbitmq.conf",
                "RABBITMQ_ADVANCED_CONFIG_FILE": home / "none.config",
                "RABBITMQ_ENABLED_PLUGINS_FILE": home / "plugins",
                "RABBITMQ_MNESIA_BASE": home / "data",
                "RABBITMQ_LOG_BASE": home / "log",
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
                "RUNNING_UNDER_SYSTEMD": "true",  # the script replaces itself with the server
            }
            env = ["env", "--unset=NOTIFY_SOCKET", *(f"{variable}={value}" for variable, value in variables.items())]
            pids.append(spawn(stack, [*env, server]))
            wait_for_ports(ports[index])
        control = [*env, find_program("rabbitmqctl"), "await_online_nodes", str(NODES), "--timeout", "60"]
        subprocess.run(control, check=True, stdout=subprocess.DEVNULL)
        return Servers(pids, ports[:NODES])
