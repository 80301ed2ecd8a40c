"""The plugin of pytest under Wine: it lets `LocalCluster` use nodes on Linux, and skips the tests that need POSIX.

A test is skipped if it opens a local store, or if *its own code* uses a name that Windows lacks, such as `os.fork`.
The same error within gimmal is a failure. `NEED_POSIX` lists the tests whose needs do not show in this way.
"""

import os
import shutil
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from gimmal import App, shared
from gimmal.errors import ConfigError
from gimmal.testing import cluster, local_cluster
from tests.integration.node import test_node_process
from tests.integration.worker.workers import store_in
from tests.tiers import ROOT
from tests.windows.linux_nodes import VARIABLE, Bridge

NEED_POSIX: Final = {
    "fork": "fork",
    "child_process": "fork",
    "test_busy_applications.py": "fork",
    "test_descriptors.py": "a limit of descriptors",
    "test_clients_that_come_and_go_leave_no_descriptors": "/proc",
    "test_gevent.py": "gevent, whose patches were not tried on Windows",
    "test_in_containers.py": "a container",
    "test_reentry.py": "SIGUSR1",  # a later skip would leave its clients open, and fail whichever test collects them
    "test_routing.py": "a node in its own process",
    "test_silent_loss.py::test_the_first_write_continues": "the command `gimmal node`, after it has started a tunnel",
    "test_waits_of_windows.py": "POSIX, on which it imitates Windows",
    "test_a_write_that_was_given_up_does_not_replace": "SIGUSR1",
    "test_the_keys_of_a_client_that_is_killed_after_prepare": "SIGKILL",
    "test_backups_keep_members_and_ttl": "`gimmal backup --from-data-dir`",
    "test_a_service_logs_that_it_waits_for_the_named_cluster[redis]": "the gateway",
}
"""What tests need, by a part of their id."""

_POSIX_MODULES: Final = ("fcntl", "pty", "resource", "termios")
_MODULES_WITH_POSIX_NAMES: Final = ("os", "select", "signal", "socket", "time")


def _for_linux(text: object) -> str:
    return str(text).replace("Z:", "").replace("\\", "/")


class _Node:
    """A `NodeProcess` on Linux."""

    def __init__(self, linux: Any, pid: int) -> None:
        self._linux = linux
        self.pid = pid

    def poll(self) -> Any:
        return self._linux.poll(self.pid)

    def wait(self, timeout: float | None = None) -> Any:
        return self._linux.wait(self.pid, timeout)

    def send_signal(self, number: int) -> None:
        self._linux.send_signal(self.pid, number)


class _Group:
    """A `ProcessGroup` on Linux."""

    def __init__(self, linux: Any, directory: Path) -> None:
        self._linux = linux
        self.directory = directory
        self._nodes: list[_Node] = []

    def start_node(self, arguments: list[str], log: Path) -> _Node:
        self._nodes.append(_Node(self._linux, self._linux.start_node([*map(_for_linux, arguments)], _for_linux(log))))
        return self._nodes[-1]

    def kill_nodes(self) -> None:
        for node in self._nodes:
            node.send_signal(cluster.SIGKILL)
        while self._nodes:
            self._nodes.pop().wait()

    def close(self) -> None:
        self.kill_nodes()
        shutil.rmtree(self.directory, ignore_errors=True)


def pytest_configure() -> None:
    """Connect to Linux, and replace the calls of the system in `LocalCluster`."""
    port, key, folder = os.environ[VARIABLE].split(maxsplit=2)
    tempfile.tempdir = os.path.normpath(folder)
    Bridge.register("linux")
    bridge: Any = Bridge(("127.0.0.1", int(port)), key.encode())
    bridge.connect()
    linux = bridge.linux()
    vars(test_node_process).update(Node=lambda *_, **__: pytest.skip("it needs the command `gimmal node`"))
    vars(local_cluster).update(
        require_posix=lambda _: None,
        signal=SimpleNamespace(SIGCONT=18, SIGSTOP=19),  # their numbers on Linux
        ProcessGroup=lambda directory: _Group(linux, directory),
        can_listen=linux.can_listen,
        free_places=linux.free_places,
        wait_until_stopped=linux.wait_until_stopped,
    )


@pytest.fixture
def gimmal_store(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Replace the local store of gimmal's own fixture with a node, so that the tests of jobs can run."""
    with store_in(tmp_path_factory.mktemp("gimmal")) as url, shared(url):
        monkeypatch.setenv("GIMMAL_URL", url)
        monkeypatch.setattr(App, "_url_in_test", url)
        yield url


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the tests in `NEED_POSIX`, and the long runs that CI leaves out on Linux too."""
    for item in items:
        if item.get_closest_marker("on_request") and item.path.parent.name != "windows":
            item.add_marker(pytest.mark.skip("it runs only on request"))
        for part, need in NEED_POSIX.items():
            if part in item.nodeid:
                item.add_marker(pytest.mark.skip(f"it needs {need}"))


def _posix_need_of(raised: pytest.ExceptionInfo[BaseException]) -> str | None:
    error = raised.value
    if isinstance(error, ConfigError) and str(error).startswith("cannot open a local store on Windows"):
        return "a local store"
    if Path(raised.traceback[-1].path).is_relative_to(ROOT / "tests"):
        if isinstance(error, ModuleNotFoundError) and error.name in _POSIX_MODULES:
            return error.name
        if isinstance(error, AttributeError) and getattr(error.obj, "__name__", "") in _MODULES_WITH_POSIX_NAMES:
            return error.name
    return None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Report a test that needs POSIX as skipped."""
    report = yield
    if call.excinfo is not None and item.path.parent.name != "windows" and (need := _posix_need_of(call.excinfo)):
        report.outcome, report.longrepr = "skipped", (str(item.path), (item.location[1] or 0) + 1, f"it needs {need}")
    return report
