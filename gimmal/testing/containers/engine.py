"""Creates the containers and the network of one cluster, and makes sure that they are removed.

All have the same label. A *keeper*, which is this module as a process of its own, removes whatever has that label when
the test process exits or is killed. Ctrl-C does not reach the keeper. The reaper of testcontainers would do the same,
but it needs an image from a registry.
"""

import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from gimmal.errors import ConfigError, NoRoute
from gimmal.system.interpreter import start_module

if TYPE_CHECKING:
    from docker import DockerClient
    from docker.models.containers import Container
    from testcontainers.core.network import Network

LABEL: Final = "gimmal.testing.cluster"
_CREATES_WITHIN_S: Final = 2.0
"""The engine may still create a container after the process that has asked for it was interrupted."""


class Engine:
    """The Docker engine, for one cluster. Raises ConfigError if the extra, the engine or the image is missing."""

    def __init__(self, image: str) -> None:
        self.id = f"gimmal-{uuid.uuid4().hex[:8]}"
        self._image = image
        self._is_creating = False
        self._docker = _connect()
        try:
            self._docker.images.get(image)
        except OSError:
            self._docker.close()
            raise ConfigError(
                f"cannot start containers: Docker has no image {image!r}. Pull it, or build it in gimmal's source: "
                f"docker build --file compose/Dockerfile --tag {image} ."
            ) from None
        self._keeper = start_module(
            [__name__, self.id], subprocess.DEVNULL, stdin=subprocess.PIPE, start_new_session=True
        )

    def create_network(self) -> "Network":
        """Create the network of the cluster, whose name is `id`."""
        from testcontainers.core.network import Network  # noqa: PLC0415 - see `_connect`

        network = Network(docker_network_kw={"labels": {LABEL: self.id}})
        network.name = self.id
        with self._creating("the network"):
            return network.create()

    def create(self, name: str, **options: Any) -> "Container":
        """Create a container of the image, without starting it. `options` are those of docker-py."""
        options = {"name": f"{self.id}-{name}", "labels": {LABEL: self.id}, **options}
        with self._creating(f"the container {name}"):
            # The cluster checks its nodes itself, at a lower cost than a new Python process for each check.
            return self._docker.containers.create(self._image, healthcheck={"test": ["NONE"]}, **options)

    @contextmanager
    def _creating(self, what: str) -> Iterator[None]:
        self._is_creating = True  # it stays so after an interrupt
        with explained(f"create {what}"):
            yield
        self._is_creating = False

    def close(self) -> None:
        """Remove the containers, their volumes and the network. If this is interrupted, the keeper completes it."""
        assert self._keeper.stdin is not None
        if self._keeper.stdin.closed:
            return
        with self._keeper.stdin, closing(self._docker), explained("remove the containers"):
            if self._is_creating:
                time.sleep(_CREATES_WITHIN_S)
            _remove_all(self._docker, self.id)
            self._keeper.kill()
            self._keeper.wait()


@contextmanager
def explained(action: str) -> Iterator[None]:
    """Turn the errors of the engine, which docker-py derives from OSError, into NoRoute."""
    try:
        yield
    except OSError as error:
        raise NoRoute(f"Docker cannot {action}: {getattr(error, 'explanation', error)}") from error


def _connect() -> "DockerClient":
    try:  # only now, so that the names of `gimmal.testing` can be imported without the extra
        from docker.errors import DockerException  # noqa: PLC0415
        from testcontainers.core.docker_client import DockerClient  # noqa: PLC0415
    except ImportError:
        raise ConfigError("cannot start containers without testcontainers: pip install 'gimmal[containers]'") from None
    try:
        return DockerClient().client
    except DockerException as error:
        raise ConfigError(
            f"cannot start containers: no Docker engine replies. Start Docker, or set DOCKER_HOST ({error})"
        ) from None


def _remove_all(docker: "DockerClient", cluster_id: str) -> None:
    own = {"label": f"{LABEL}={cluster_id}"}
    for container in docker.containers.list(all=True, filters=own, ignore_removed=True):
        container.remove(force=True, v=True)
    for network in docker.networks.list(filters=own, greedy=True):
        for guest in network.containers:  # those of the user stay, but would keep the network
            network.disconnect(guest, force=True)
        network.remove()


def _keep(cluster_id: str) -> None:
    sys.stdin.read()
    docker = _connect()
    for _ in range(3):  # the engine may be in the middle of creating or removing a container
        with suppress(OSError):
            _remove_all(docker, cluster_id)
        time.sleep(_CREATES_WITHIN_S)


if __name__ == "__main__":
    _keep(sys.argv[1])
