"""The checks of deliveries detect their violations, and accept correct sequences."""

import pytest

from tests.sim.cluster.checks.delivery_checks import Delivery, DeliveryChecks
from tests.sim.violation import Violation

HELD_S = 10.0
FIRST = Delivery(number=1, token=5, attempts=1, retries=0, client=b"a", began_at=100.0, epoch=1)
AGAIN = FIRST._replace(token=9, attempts=2, client=b"b", began_at=103.0)


@pytest.fixture
def checks() -> DeliveryChecks:
    checks = DeliveryChecks(HELD_S)
    checks.on_delivery(FIRST, 101.0)
    return checks


def test_a_second_delivery_of_a_held_message_is_detected(checks: DeliveryChecks) -> None:
    with pytest.raises(Violation, match="deliveries are exclusive"):
        checks.on_delivery(AGAIN, 104.0)


def test_one_reply_may_arrive_twice(checks: DeliveryChecks) -> None:
    checks.on_delivery(FIRST, 104.0)


def test_a_message_may_be_redelivered_after_its_lease(checks: DeliveryChecks) -> None:
    checks.on_delivery(AGAIN._replace(retries=1), 100.0 + HELD_S)


def test_a_released_message_may_be_redelivered_without_a_retry(checks: DeliveryChecks) -> None:
    checks.on_release(FIRST.token, is_failure=False)
    checks.on_delivery(AGAIN, 104.0)
    checks.on_release(AGAIN.token, is_failure=False)
    with pytest.raises(Violation, match="only failures count as retries"):
        checks.on_delivery(AGAIN._replace(token=12, attempts=3, retries=1), 105.0)


def test_a_nack_counts_as_a_retry(checks: DeliveryChecks) -> None:
    checks.on_release(FIRST.token, is_failure=True)
    checks.on_delivery(AGAIN._replace(retries=1), 104.0)


def test_retries_of_unseen_deliveries_pass(checks: DeliveryChecks) -> None:
    checks.on_release(FIRST.token, is_failure=False)
    checks.on_delivery(AGAIN._replace(attempts=3, retries=1), 104.0)


def test_a_lost_client_releases_its_messages(checks: DeliveryChecks) -> None:
    checks.on_client_lost(b"a")
    checks.on_delivery(AGAIN._replace(retries=1, epoch=2), 104.0)
    assert checks.redelivered_by_new_leader == 1
