"""The clusters whose nodes fail: gimmal with three replicas, and Redis Cluster with one replica of each master.

All writers share one client. Both clients give up an attempt after 0.5 s. redis-py retries three times,
after at most 250 ms instead of 10 s.
"""

import os
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Literal

import redis
from redis.backoff import ExponentialWithJitterBackoff
from redis.retry import Retry

from benchmarks.processes import LOOPBACK, spawn, wait_until
from benchmarks.servers import RedisCluster, is_redis_healthy
from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster

ATTEMPT_S, HEALTHY_TIMEOUT_S = 0.5, 40.0
Fault = Literal["kill", "pause", "isolate"]


class GimmalCluster:
    """Three nodes of gimmal."""

    def __init__(self, stack: ExitStack, fault: Fault) -> None:
        self._nodes = stack.enter_context(LocalCluster(network_faults=fault == "isolate"))
        self.client = stack.enter_context(self._nodes.connect(timeout=ATTEMPT_S))

    def read(self, keys: Sequence[str]) -> Sequence[str | None]:
        """Return the values of keys."""
        return list(map(self.client.get_many(keys, timeout=10.0).get, keys))

    def leader_of(self, key: str) -> str:
        """Return the node that leads a key."""
        return self._nodes.leader_of(key)

    def is_meta_leader(self, node: str) -> bool:
        """Return whether a node leads the meta group."""
        return ask_status(self._nodes.addresses[node], 5.0)["meta_role"] == "leader"

    def inject(self, fault: Fault, node: str) -> None:
        """Start a fault."""
        getattr(self._nodes, fault)(node)

    def repair(self, fault: Fault, node: str) -> None:
        """End a fault, and wait until all replicas are in sync."""
        if fault == "kill":
            self._nodes.start(node)
        elif fault == "pause":
            self._nodes.resume(node)
        else:
            self._nodes.heal()
        self._nodes.wait_healthy(HEALTHY_TIMEOUT_S)
        self._nodes.wait_balanced(HEALTHY_TIMEOUT_S)


class RedisNodes:
    """Six Redis servers with a node timeout of 2 s, each named by its index. They can only be killed."""

    def __init__(self, stack: ExitStack, fault: Fault) -> None:
        assert fault == "kill"
        servers = RedisCluster(replicas=2, node_timeout_ms=2_000).start(stack)
        self._stack, self._servers, self._pids = stack, servers, list(servers.pids)
        self._nodes = [stack.enter_context(redis.Redis(LOOPBACK, port)) for port in servers.ports]
        retry = Retry(ExponentialWithJitterBackoff(base=0.05, cap=0.25), 3)
        options: Any = {"protocol": 2, "decode_responses": True, "socket_timeout": ATTEMPT_S, "retry": retry}
        self.client = stack.enter_context(redis.RedisCluster(LOOPBACK, servers.ports[0], **options))

    def read(self, keys: Sequence[str]) -> Sequence[str | None]:
        """Return the values of keys."""
        return list(self.client.mget_nonatomic(keys))

    def leader_of(self, key: str) -> str:
        """Return the node that leads a key."""
        return str(self._servers.ports.index(self.client.get_node_from_key(key).port))

    def is_meta_leader(self, node: str) -> bool:
        """Return False: Redis has no meta group."""
        return False

    def inject(self, fault: Fault, node: str) -> None:
        """Kill a server."""
        os.kill(self._pids[int(node)], signal.SIGKILL)

    def repair(self, fault: Fault, node: str) -> None:
        """End a fault, and wait until all replicas are in sync."""
        self._pids[int(node)] = spawn(self._stack, self._servers.commands[int(node)])
        wait_until(lambda: is_redis_healthy(self._nodes), "the replicas of Redis are in sync", HEALTHY_TIMEOUT_S)


Cluster = GimmalCluster | RedisNodes
