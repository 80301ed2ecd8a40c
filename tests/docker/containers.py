"""A cluster of containers, with the interface of `LocalCluster` that the tests need.

The nodes have their own network, run the image of users, and can write only to /data. This machine reaches them by
ports on loopback, under their addresses in the network `host`; they reach each other by name. `isolate`, `partition`
and `slow` inject network faults; `disconnect` removes a node from the network, with its ports. `close` removes
everything.
"""

import contextlib
import time
import uuid
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Final, Self

import docker
from docker.errors import APIError, DockerException, NotFound
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

import gimmal
from gimmal.client.admin.requests import ReplicasReport, ask_status, compare_replicas
from gimmal.errors import GimmalError
from gimmal.hashing import key_slot, partition_of
from gimmal.system.ports import NodeAddresses, free_places
from tests.docker.network_faults import Machine, NetworkFaults, SlowLink
from tests.integration.faults.budget import unhealthy_reason

HEALTHY_WITHIN_S: Final = 60.0
STOPS_WITHIN_S: Final = 10
PAUSES_WITHIN_S: Final = 10.0
_POLL_EVERY_S: Final = 0.1
_PORTS: Final = {"client": 7700, "pubsub": 7702}


class ContainerCluster:
    """`nodes` containers of `image`, named n1, n2, ... The constructor returns when all replicas are in sync.

    With `data_dir`, each has a volume that survives its container. `small_disk` names a node with a disk in memory
    instead, and its mount options. `tools` is the image that injects network faults. With `max_memory_mib`, each
    container is limited to twice that much, without swap.
    """

    def __init__(
        self,
        image: str,
        tools: str,
        nodes: int = 3,
        *,
        partitions: int = 32,
        data_dir: bool = False,
        small_disk: tuple[str, str] = ("", ""),
        max_memory_mib: int = 0,
        allocator: str = "default",
    ) -> None:
        self.names: tuple[str, ...] = tuple(f"n{number}" for number in range(1, nodes + 1))
        self._image = image
        self.partitions = partitions
        self._has_data_dirs = data_dir
        self._small_disk = small_disk
        self._allocator = allocator
        self._max_memory_bytes = max_memory_mib * 2**20
        self._addresses: dict[str, NodeAddresses] = dict(zip(self.names, free_places(nodes), strict=True))
        self._containers: dict[str, DockerContainer] = {}
        self._cuts: list[tuple[frozenset[str], frozenset[str]]] = []
        self._slow: dict[tuple[str, str], tuple[float, float]] = {}
        self._disconnected: set[str] = set()
        self._id = f"gimmal-tests-{uuid.uuid4().hex[:8]}"
        self._engine = docker.from_env()
        on_loopback = {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}
        self._network = Network(docker_network_kw={"options": on_loopback})
        self._network.name = self._id
        self._network.create()
        self._network_faults: NetworkFaults | None = None
        try:
            self._network_faults = NetworkFaults(tools)
            for name in self.names:
                self._run(name)
            self.wait_until_healthy()
        except BaseException:
            self.close()
            raise

    # -- nodes ----------------------------------------------------------------------------------------------

    def _run(self, name: str) -> None:
        """Start a new container for a node."""
        node_addresses = self._addresses[name]
        container = DockerContainer(self._image, name=f"{self._id}-{name}").with_network(self._network)
        container.with_network_aliases(name).with_envs(**self._settings(name))
        container.with_kwargs(
            hostname=name,
            read_only=True,
            mem_limit=2 * self._max_memory_bytes or None,
            memswap_limit=2 * self._max_memory_bytes or None,
            cap_drop=["ALL"],
            security_opt=["no-new-privileges:true"],
            healthcheck={"test": ["NONE"]},  # the tests check the nodes' health themselves
        )
        for what in ("client", "pubsub"):
            container.with_bind_ports(_PORTS[what], int(getattr(node_addresses, what).rpartition(":")[2]))
        if name == self._small_disk[0]:
            container.with_tmpfs_mount("/data", self._small_disk[1])
        elif self._has_data_dirs:
            container.with_volume_mapping(f"{self._id}-{name}", "/data", "rw")
        self._containers[name] = container
        container.start()

    def _settings(self, name: str) -> dict[str, str]:
        node_addresses = self._addresses[name]
        settings = {
            "GIMMAL_LISTEN": "0.0.0.0",
            "GIMMAL_ADVERTISE": name,
            "GIMMAL_NETWORKS": f"host={node_addresses.client}/{node_addresses.pubsub}",
            "GIMMAL_INSECURE": "true",
            "GIMMAL_EXPECT": str(len(self.names)),
            "GIMMAL_JOIN": ",".join(self.names),
            "GIMMAL_PARTITIONS": str(self.partitions),
            "PYTHONMALLOC": self._allocator,
        }
        settings |= {"GIMMAL_MAX_MEMORY": str(self._max_memory_bytes)} if self._max_memory_bytes else {}
        has_disk = self._has_data_dirs or name == self._small_disk[0]
        settings |= {"GIMMAL_DATA_DIR": "/data"} if has_disk else {}
        return settings | ({"GIMMAL_STORAGE": "memory"} if name == self._small_disk[0] else {})

    def add_node(self) -> str:
        """Start one more node, which joins the cluster. Return its name when it is ready."""
        name = f"n{len(self.names) + 1}"
        (self._addresses[name],) = free_places(1)
        self._run(name)
        self.names = (*self.names, name)
        self.wait_until_serving(name)
        return name

    def container(self, name: str) -> Any:
        """Return the docker-py container of a node."""
        return self._containers[name].get_wrapped_container()

    def start(self, name: str) -> None:
        """Start the container of a stopped or killed node again, with its volume."""
        self.container(name).start()
        self._apply_faults()

    def replace(self, name: str) -> None:
        """Start a stopped or killed node in a new container with an empty volume."""
        self._containers.pop(name).stop()
        self._remove_volume(name)
        self._run(name)
        self._apply_faults()

    def stop(self, name: str) -> None:
        """Stop a node as `docker stop` does: SIGTERM, and SIGKILL after 10 s."""
        self.container(name).stop(timeout=STOPS_WITHIN_S)

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL, paused or not."""
        self.container(name).kill()

    def exit_status(self, name: str) -> int:
        """Return the exit status of a node; 137 if it was killed."""
        container = self.container(name)
        container.reload()
        return int(container.attrs["State"]["ExitCode"])

    def pause(self, name: str) -> None:
        """Pause all processes of a node's container until `resume`. A paused one stays paused."""
        self._wait(lambda: self._pause_error(name), PAUSES_WITHIN_S)

    def resume(self, name: str) -> None:
        """Resume a node, if it is paused."""
        if self._is_paused(name):
            self.container(name).unpause()

    def _pause_error(self, name: str) -> str:
        """Try to pause a node, and return the error. Engines time out on a busy machine."""
        try:
            if not self._is_paused(name):
                self.container(name).pause()
        except APIError as error:
            return str(error)
        return ""

    def _is_paused(self, name: str) -> bool:
        container = self.container(name)
        container.reload()
        return bool(container.attrs["State"]["Paused"])

    # -- the network ----------------------------------------------------------------------------------------

    def disconnect(self, name: str) -> None:
        """Disconnect a node from the network until `reconnect`, with its ports."""
        self._disconnected.add(name)
        self._docker_network().disconnect(self.container(name))

    def reconnect(self, name: str) -> None:
        """Reconnect a node, possibly with another address."""
        self._network.connect(self._containers[name].get_container_id(), [name])
        self._disconnected.discard(name)
        self._apply_faults()

    def isolate(self, name: str, *, clients: bool = False) -> None:
        """Drop all packets between a node and the other nodes until `heal`; with `clients`, all its packets."""
        others = frozenset(self.names) - {name}
        self._cuts += [(frozenset([name]), others), (others, frozenset([name]))]
        if clients:
            self._cuts.append((frozenset([""]), frozenset([name])))
        self._apply_faults()

    def partition(self, first: Iterable[str], second: Iterable[str], *, one_way: bool = False) -> None:
        """Drop all packets between two groups until `heal`; with `one_way`, only those of the first group.

        A one-way partition soon blocks TCP connections in both directions, because acknowledgements are lost, too.
        """
        sides = frozenset(first), frozenset(second)
        self._cuts += [sides] if one_way else [sides, sides[::-1]]
        self._apply_faults()

    def slow(self, sender: str, receiver: str, delay: float, *, loss: float = 0.0) -> None:
        """Delay packets from one node to another by `delay` seconds, and drop them at the rate `loss`, until `heal`."""
        self._slow[sender, receiver] = delay, loss
        self._apply_faults()

    def heal(self) -> None:
        """End the faults of `isolate`, `partition` and `slow`."""
        self._cuts.clear()
        self._slow.clear()
        self._apply_faults()

    def _apply_faults(self) -> None:
        """Apply the network faults to all running nodes. Addresses and namespaces change at each start of a node."""
        machines = {name: self._machine(name) for name in self.pids if name not in self._disconnected}
        address_of = {"": ""} | {name: machine.address for name, machine in machines.items()}
        assert self._network_faults is not None
        self._network_faults.refuse(
            {
                machine: [
                    address_of[sender]
                    for senders, receivers in self._cuts
                    for sender in senders
                    if name in receivers and sender in address_of
                ]
                for name, machine in machines.items()
            }
        )
        self._network_faults.slow(
            {
                machine: [
                    SlowLink(machines[receiver], *how)
                    for (sender, receiver), how in self._slow.items()
                    if sender == name and receiver in machines
                ]
                for name, machine in machines.items()
            }
        )

    def _machine(self, name: str) -> Machine:
        container = self.container(name)
        container.reload()
        (network,) = container.attrs["NetworkSettings"]["Networks"].values()
        return Machine(container.attrs["State"]["Pid"], network["IPAddress"], network["MacAddress"])

    def _docker_network(self) -> Any:
        return self._engine.networks.get(self._network.name)

    # -- clients and state ----------------------------------------------------------------------------------

    @property
    def addresses(self) -> dict[str, str]:
        """The client address of each node on this machine, by name."""
        return {name: node_addresses.client for name, node_addresses in self._addresses.items()}

    @property
    def seeds(self) -> str:
        """The addresses of all nodes, for `gimmal.connect`."""
        return ",".join(self.addresses.values())

    @property
    def pids(self) -> dict[str, int]:
        """The process ids of the running nodes, by name, including paused ones."""
        found = {}
        for name in self.names:
            container = self.container(name)
            container.reload()
            if container.attrs["State"]["Running"]:
                found[name] = int(container.attrs["State"]["Pid"])
        return found

    def connect(self, **options: Any) -> gimmal.Client:
        """Return a client; `options` are those of `gimmal.connect`."""
        return gimmal.connect(self.seeds, **options)

    def connect_async(self, **options: Any) -> gimmal.AsyncClient:
        """Return a client for asyncio; `options` are those of `gimmal.connect_async`."""
        return gimmal.connect_async(self.seeds, **options)

    def leader_of(self, key: str) -> str:
        """Return the name of the leader of a key's partition."""
        with self.connect() as client:
            leader = client.cluster().partitions[partition_of(key_slot(key.encode()), self.partitions)].leader
        assert leader is not None, f"the partition of {key} has no leader"
        return leader

    def compare_replicas(self, timeout: float = 5.0) -> ReplicasReport:
        """Compare the replicas of all partitions on the running nodes."""
        return compare_replicas({name: self.addresses[name] for name in self.pids}, timeout)

    def logs(self, name: str) -> str:
        """Return everything a node has logged."""
        return bytes(self.container(name).logs()).decode(errors="backslashreplace")

    def wait_until_healthy(self, timeout: float = HEALTHY_WITHIN_S) -> None:
        """Wait until all nodes run and all replicas are in sync."""
        self._wait(self._unhealthy_reason, timeout)

    def wait_until_serving(self, name: str) -> None:
        """Wait until a node has joined the cluster."""
        self._wait(lambda: self._unready_reason(name), HEALTHY_WITHIN_S)

    def _wait(self, reason: Callable[[], str], timeout: float) -> None:
        give_up_at = time.monotonic() + timeout
        while why := reason():
            if time.monotonic() > give_up_at:
                ends = "\n".join(f"{name}: {self.logs(name)[-1_500:]}" for name in self.names)
                raise AssertionError(f"timeout after {timeout:g} s: {why}\n{ends}")
            time.sleep(_POLL_EVERY_S)

    def _unready_reason(self, name: str) -> str:
        try:
            facts = ask_status(self.addresses[name], 1.0)
        except GimmalError as error:
            return str(error)
        return "" if facts["state"] == "serving" else f"{name} is {facts['state']}: {facts['why']}"

    def _unhealthy_reason(self) -> str:
        try:
            incarnations = {name: int(ask_status(self.addresses[name], 1.0)["incarnation"]) for name in self.names}
            with self.connect(timeout=1.0) as client:
                return unhealthy_reason(client.cluster(), incarnations)
        except GimmalError as error:
            return str(error)

    # -- cleanup --------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Remove the containers, their volumes and the network."""
        if self._network_faults is not None:
            self._network_faults.close()
            self._network_faults = None
        for name in list(self._containers):
            self._containers.pop(name).stop()
            self._remove_volume(name)
        with contextlib.suppress(NotFound):
            self._network.remove()
        self._engine.close()

    def _remove_volume(self, name: str) -> None:
        if self._has_data_dirs:
            with contextlib.suppress(DockerException):
                self._engine.volumes.get(f"{self._id}-{name}").remove()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
