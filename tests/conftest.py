"""Options and fixtures of all tests.

Hypothesis has three profiles (`--hypothesis-profile`): `quick` for `make test` and `make test-all`, `default` for
pytest with a path, and `thorough` with 5,000 examples. None has a deadline per example, because a shared machine can
stall. All print the code that reproduces a failure.
"""

import gc
import os
import re
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from gimmal.client.core.workers import JOBS
from gimmal.testing import LocalCluster
from tests.compiled import is_compiled, skip_replacements
from tests.tiers import QUICK, STAGES, marks_of_folder, possible_stages, stages_of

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

# The guides let users export these variables. A test must neither reach their store nor depend on its settings.
for _name in [name for name in os.environ if name.startswith("GIMMAL_")]:
    del os.environ[_name]

_REPORTED = "reported"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of this project's tests."""
    parser.addoption("--stage", choices=STAGES, help="run only the tests of this stage (tests/tiers.py)")
    parser.addoption(
        "--require-programs", action="store_true", help="fail a test that needs a missing program, instead of a skip"
    )
    parser.addoption("--tries", type=int, default=1, help="number of repetitions of measured tests")
    parser.addoption("--minutes", type=float, default=0.25, help="duration of random faults, in minutes")
    parser.addoption("--away", type=float, default=3.0, help="seconds for which a node is stopped before it catches up")
    parser.addoption("--full", action="store_true", help="run the tests of volume at full size, and check time limits")
    parser.addoption("--fault-seed", type=int, help="seed of the fault plan; random by default")
    parser.addoption("--upgrade-from", metavar="COMMIT", help="start of the rolling upgrade; default: last release")
    parser.addoption("--oracle-old", metavar="COMMIT", help="what generated programs expect; default: last release")
    parser.addoption("--oracle-new", metavar="COMMIT", help="what these programs test; default: this code")
    parser.addoption("--oracle-programs", type=int, default=80, help="number of random ones among these programs")
    parser.addoption("--oracle-seed", type=int, default=0, help="seed of these programs")
    parser.addoption("--oracle-only", metavar="PROGRAM", help="run only this one of these programs")
    parser.addoption("--demo-output", type=Path, help="a file with the output of make demo; by default a test runs it")
    parser.addoption("--examples-url", help="the cluster for the tests of the examples; by default they start one")
    parser.addoption("--windows-url", help="the cluster for tests/windows; by default they start one")
    parser.addoption("--kube-context", help="the context of kubectl in which tests/kubernetes creates its namespace")
    parser.addoption("--kube-image", help="the image of gimmal for tests/kubernetes")
    parser.addoption("--source-image", action="store_true", help="test containers without compiling their package")
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="write the output of the transcripts' commands into tests/transcripts; then read the diff",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Choose the stage of `make test` if no path or mark selects tests.

    A stage tries few examples of each property, and leaves the package in containers uncompiled.
    """
    if not (config.option.stage or config.option.markexpr) and config.args_source is config.ArgsSource.TESTPATHS:
        config.option.stage = QUICK.name
    if stage := STAGES.get(config.option.stage):
        if stage.is_compiled and not is_compiled():
            raise pytest.UsageError(f"the stage {stage.name} needs the compiled wheel: use tools/with-wheel")
        config.option.source_image = True
        settings.load_profile(config.getoption("--hypothesis-profile") or "quick")


def pytest_report_header() -> str:
    """Show which form of the package the tests use."""
    return f"gimmal: {'compiled' if is_compiled() else 'source'}"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files and folders without a test of the stage."""
    if stage := STAGES.get(config.option.stage):
        files = collection_path.rglob("*.py") if collection_path.is_dir() else [collection_path]
        tests = (file for file in files if any(map(file.match, config.getini("python_files"))))
        if not any(stage in possible_stages(file) for file in tests):
            return True
    return None


def pytest_collectstart(collector: pytest.Collector) -> None:
    """Give a module the marks of its folder."""
    if isinstance(collector, pytest.Module):
        for mark in marks_of_folder(collector.path.parent):
            collector.add_marker(mark)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the tests of a stage."""
    if stage := STAGES.get(config.option.stage):
        selected: list[pytest.Item] = []
        others: list[pytest.Item] = []
        for item in items:
            stages = stages_of({mark.name for mark in item.iter_markers()})
            if not stages <= possible_stages(item.path):
                raise pytest.UsageError(f"a stage would miss {item.nodeid}: write its marks in its own file")
            (selected if stage in stages else others).append(item)
        config.hook.pytest_deselected(items=others)
        items[:] = selected
        if stage.in_background:  # a timeout also counts the time without CPU
            for item in items:
                item.add_marker(pytest.mark.timeout(3600), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Skip a test that cannot run on compiled modules."""
    with pytest.MonkeyPatch.context() as patches:
        if is_compiled():
            skip_replacements(item, patches)
        return (yield)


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
    with LocalCluster(nodes=1 if pytestconfig.option.stage == QUICK.name else 3) as cluster:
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
def _no_earlier_jobs() -> Iterator[None]:
    """Keep a message that an earlier test has left unsettled from making this thread a worker."""
    JOBS.set(())
    yield
    JOBS.set(())  # the fixtures of the next module run before this one
