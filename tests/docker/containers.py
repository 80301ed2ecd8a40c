"""`ContainerCluster` with the faults and options that only gimmal's own tests need."""

from typing import Any, Final

from gimmal.testing import ContainerCluster
from gimmal.testing.node_checks import NotYet
from tests.integration.faults.budget import unhealthy_reason

WAIT_S: Final = 60.0


class HarshCluster(ContainerCluster):
    """The constructor returns when all replicas are in sync.

    `small_disk` names a node whose journal is on a disk in memory, and its mount options. With `max_memory_mib`, each
    container is limited to twice that much, without swap. That is tighter than the guide asks for.
    """

    def __init__(
        self,
        image: str,
        nodes: int = 3,
        *,
        partitions: int = 32,
        data_dir: bool = False,
        small_disk: tuple[str, str] = ("", ""),
        max_memory_mib: int = 0,
        allocator: str = "default",
    ) -> None:
        self.partitions = partitions
        self._small_disk = small_disk
        self._allocator = allocator
        self._max_memory = max_memory_mib * 2**20 or None
        super().__init__(nodes, image=image, partitions=partitions, data_dir=data_dir, max_memory=self._max_memory)
        self.wait_in_sync()

    def _container_options(self, name: str, *flags: str) -> dict[str, Any]:
        options = super()._container_options(name, *flags)
        options["environment"]["PYTHONMALLOC"] = self._allocator
        if self._max_memory:
            options["mem_limit"] = options["memswap_limit"] = 2 * self._max_memory
        node, mount_options = self._small_disk
        if name == node:
            options["tmpfs"] = {"/data": mount_options}
            options["command"] += ["--data-dir=/data", "--storage=memory"]
        return options

    def container(self, name: str) -> Any:
        """Return the docker-py container of a node."""
        return self._containers[name]

    def replace(self, name: str) -> None:
        """Start a stopped or killed node in a new container with an empty volume."""
        self.container(name).remove(v=True)
        self._containers[name] = self._engine.create(name, **self._container_options(name))
        self.start(name)

    def disconnect(self, name: str) -> None:
        """Disconnect a node from the network until `reconnect`, with its ports."""
        self.container(name).client.networks.get(self.network.name).disconnect(self.container(name))
        self._faults.apply()

    def reconnect(self, name: str) -> None:
        """Reconnect a node, possibly with another address."""
        self.network.connect(self.container(name).id, [name])
        self._faults.apply()

    def degrade(self, sender: str, receiver: str, delay_s: float, *, loss: float) -> None:
        """Delay the packets from one node to another, and drop the share `loss` of them, until `heal`."""
        self._faults.slow(sender, receiver, delay_s, loss)

    def wait_until_serving(self, name: str) -> None:
        self._checks.wait(lambda: self._checks.check_serving(name), WAIT_S)

    def wait_in_sync(self, timeout: float = WAIT_S) -> None:
        """Wait until all nodes run and all replicas are in sync."""
        self._checks.wait(self._check_in_sync, timeout, pause_s=0.1)

    def _check_in_sync(self) -> None:
        statuses = {name: self._checks.check_serving(name) for name in self.names}
        with self.connect(timeout=WAIT_S) as client:
            if reason := unhealthy_reason(client.cluster(), statuses):
                raise NotYet(self.names[0], "did not see all replicas in sync", reason)
