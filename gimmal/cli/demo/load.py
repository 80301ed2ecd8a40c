"""Keeps a cluster busy while a chapter of `gimmal demo` kills its nodes."""

from threading import Thread
from typing import Final, Self

from gimmal.client.sync.client import Client
from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster

TIMEOUT_S: Final = 30.0


class Load:
    """Repeats `step` in several threads while the `with` block runs. `errors` has the text of each failure."""

    def __init__(self, cluster: LocalCluster, *, clients: int, threads_each: int = 1) -> None:
        self._clients = [cluster.connect(timeout=TIMEOUT_S) for _ in range(clients)]
        self._threads = [
            Thread(target=self._run, args=[client], name=f"worker-{number}")
            for number, client in enumerate(self._clients * threads_each, 1)
        ]
        self._is_stopping = False
        self.errors: list[str] = []

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping = True
        for thread in self._threads:
            thread.join()
        for client in self._clients:
            client.close()

    def step(self, client: Client) -> None:
        """Do one piece of work."""
        raise NotImplementedError

    def _run(self, client: Client) -> None:
        while not self._is_stopping:
            try:
                self.step(client)
            except GimmalError as error:
                self.errors.append(str(error))
