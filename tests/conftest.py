"""Options and fixtures of all tests.

Hypothesis has three profiles (`--hypothesis-profile`): `quick` for `make test` and `make test-all`, `default` for
pytest by itself, and `thorough` with 5,000 examples. None has a deadline per example, because a shared machine can
stall. All print the code that reproduces a failure.
"""

import gc
import re
from collections.abc import Callable, Generator, Iterator

import pytest
from hypothesis import HealthCheck, settings

from gimmal.client.core.workers import JOBS
from gimmal.testing import LocalCluster
from tests.compiled import is_compiled, skip_replacements
from tests.tiers import ONE_NODE, STAGES_BY_TARGET, stage_of

settings.register_profile(
    "default",
    max_examples=100,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("quick", settings.get_profile("default"), max_examples=20)
settings.register_profile("thorough", settings.get_profile("default"), max_examples=5_000)
settings.load_profile("default")

# By default, Python looks for reference cycles after 700 new objects. That took a third of the time of collecting the
# tests, and an eighth of the time of running them.
gc.set_threshold(20_000)

_REPORTED = "reported"
_STAGES = {stage.name: stage for stages in STAGES_BY_TARGET.values() for stage in stages}


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of this project's tests."""
    parser.addoption("--stage", choices=_STAGES, help="run only the tests of this stage (tests/tiers.py)")
    parser.addoption(
        "--require-programs", action="store_true", help="fail a test that needs a missing program, instead of a skip"
    )
    parser.addoption("--tries", type=int, default=1, help="number of repetitions of measured tests")
    parser.addoption("--minutes", type=float, default=0.25, help="duration of random faults, in minutes")
    parser.addoption("--away", type=float, default=3.0, help="seconds for which a node is stopped before it catches up")
    parser.addoption(
        "--full", action="store_true", help="test channels and rebalancing at full size, and check time limits"
    )
    parser.addoption("--fault-seed", type=int, help="seed of the fault plan; random by default")
    parser.addoption("--upgrade-from", metavar="COMMIT", help="start of the rolling upgrade; default: last release")
    parser.addoption("--kube-context", help="the context of kubectl in which tests/kubernetes creates its namespace")
    parser.addoption("--kube-image", help="the image of gimmal for tests/kubernetes")
    parser.addoption("--source-image", action="store_true", help="test containers without compiling their package")
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="write the output of the transcripts' commands into tests/transcripts; then read the diff",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Let a stage try few examples of each property, and leave the package in containers uncompiled."""
    if config.option.stage:
        config.option.source_image = True
        settings.load_profile(config.getoption("--hypothesis-profile") or "quick")


def pytest_report_header() -> str:
    """Show which form of the package the tests use."""
    return f"gimmal: {'compiled' if is_compiled() else 'source'}"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the tests of a stage, and skip those that cannot run on compiled modules."""
    if stage := _STAGES.get(config.option.stage):
        selected: list[pytest.Item] = []
        others: list[pytest.Item] = []
        for item in items:
            is_slow = item.get_closest_marker("slow") is not None
            (selected if stage_of(item.nodeid, is_slow=is_slow) is stage else others).append(item)
        config.hook.pytest_deselected(items=others)
        items[:] = selected
        if stage.in_background:  # a timeout also counts the time without CPU
            for item in items:
                item.add_marker(pytest.mark.timeout(3600), append=False)
    skip_replacements(items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """With `--require-programs`, turn a skip into a failure if its reason names a package to install.

    A container engine stays optional. `tests/docker/conftest.py` fails if there is one, but no image.
    """
    report = yield
    is_required = item.config.option.require_programs and not item.nodeid.startswith("tests/docker/")
    if report.skipped and is_required and re.search("(apt-get|micromamba) install", report.longreprtext):
        report.outcome, report.longrepr = "failed", report.longreprtext
    return report


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collections. To visit them again and again took a tenth of the time."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module")
def gimmal_cluster(pytestconfig: pytest.Config) -> Iterator[LocalCluster]:
    """The cluster that the tests of a module share. In `make test` it has one node, so a stall causes no failover.

    That of gimmal's plugin lasts for the whole run, and its idle nodes would take CPU time from all other tests.
    """
    with LocalCluster(nodes=1 if pytestconfig.option.stage == ONE_NODE.name else 3) as cluster:
        yield cluster


@pytest.fixture
def full(request: pytest.FixtureRequest) -> bool:
    """Whether to test at full size. This needs a machine without other load."""
    return bool(request.config.getoption("--full"))


@pytest.fixture
def report(request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Print a line about a test, also if it passes: at once, or at the end of the run if tests run in parallel."""
    if hasattr(request.config, "workerinput"):
        return lambda text: request.node.user_properties.append((_REPORTED, text))

    def print_now(text: str) -> None:
        with capsys.disabled():
            print(text, flush=True)

    return print_now


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the lines that parallel tests have reported."""
    for reports in list(terminalreporter.stats.values()):
        for report in reports:
            if isinstance(report, pytest.TestReport) and report.when == "call":
                for name, text in report.user_properties:
                    if name == _REPORTED:
                        terminalreporter.write_line(str(text))


@pytest.fixture(autouse=True)
def _no_earlier_jobs() -> None:
    """Keep a message that an earlier test has left unsettled from making this thread a worker."""
    JOBS.set(())
