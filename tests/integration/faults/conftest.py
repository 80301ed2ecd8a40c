"""Time limits and seeds of the fault-injection tests."""

import random

import pytest

from tests.integration.faults.nemesis import GIVE_UP_AFTER_S

_RANDOM_TESTS = (
    "test_no_acknowledged_write_is_lost",
    "test_no_message_is_lost_or_delivered_after_its_ack",
    "test_each_transfer_is_applied_once",
    "test_nothing_grows_under_a_steady_load",
)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Set a time limit that follows from `--minutes`."""
    seconds = 60 * float(config.getoption("--minutes"))
    for item in items:
        if item.name in _RANDOM_TESTS:
            item.add_marker(pytest.mark.timeout(240 + GIVE_UP_AFTER_S + 1.5 * seconds))
        elif item.name == "test_an_application_gets_through_a_bad_week":  # its events wait for alerts and backlogs
            item.add_marker(pytest.mark.timeout(1200 + 2 * seconds))


@pytest.fixture
def minutes(request: pytest.FixtureRequest) -> float:
    """The duration of the faults."""
    return float(request.config.getoption("--minutes"))


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """The seed of the fault plan: that of `--fault-seed`, or a random one."""
    chosen = request.config.getoption("--fault-seed")
    return random.SystemRandom().getrandbits(32) if chosen is None else int(chosen)
