"""Images and clusters for tests with containers. Without a container engine they are skipped, with a message."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from typing import Final

import pytest

# The reaper of testcontainers needs its own image, which a machine without a registry cannot get. These tests remove
# their containers themselves.
os.environ.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")

from tests.docker.containers import HarshCluster
from tests.docker.images import Images, NoImagesError, build_images

_SKIPPED: Final = "TESTS WITH CONTAINERS WERE SKIPPED"


@pytest.fixture(scope="session")
def images(pytestconfig: pytest.Config) -> Images:
    """The images, built from this source."""
    is_compiled = not pytestconfig.getoption("--source-image")
    # The fixture `report` lasts for one test, so this one cannot use it.
    if capture := pytestconfig.pluginmanager.get_plugin("capturemanager"):
        with capture.global_and_fixture_disabled():
            print(f"\nBuilding the images ({'several minutes' if is_compiled else 'a minute'}, once) ...", flush=True)
    try:
        return build_images(compiled=is_compiled)
    except NoImagesError as reason:
        if ("CI" in os.environ or pytestconfig.option.require_programs) and _has_engine():
            pytest.fail(f"there is a container engine, but no image: {reason}")
        pytest.skip(f"{_SKIPPED}: {reason}")


def _has_engine() -> bool:
    if shutil.which("docker") is None:
        return False
    return subprocess.run(["docker", "version"], capture_output=True, check=False).returncode == 0


@pytest.fixture(scope="module")
def cluster(images: Images) -> Iterator[HarshCluster]:
    """Three nodes for the tests of a module. Each test must leave them healthy."""
    with HarshCluster(images.node) as three:
        yield three


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report why tests with containers were skipped, also if they ran in parallel."""
    for reason in {report.longrepr[2] for report in terminalreporter.stats.get("skipped", ())}:
        if _SKIPPED in reason:
            terminalreporter.write_line(reason.removeprefix("Skipped: "), yellow=True, bold=True)
