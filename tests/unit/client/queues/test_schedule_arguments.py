"""The client refuses a bad schedule before it sends anything."""

from typing import Any

import pytest

from gimmal.client.queues.schedules import definition_of
from gimmal.errors import InvalidArgument, TooLarge
from gimmal.timing.recurrence import recurrence_of
from gimmal.wire import limits


@pytest.mark.parametrize(
    ("cron", "every", "timezone", "error"),
    [
        (None, None, None, InvalidArgument),
        ("* * * * *", 1, None, InvalidArgument),
        (None, 1, "Europe/Berlin", InvalidArgument),
        (None, 0.09, None, InvalidArgument),
        (None, float("nan"), None, InvalidArgument),
        (None, float("inf"), None, InvalidArgument),
        (None, True, None, TypeError),
        (None, "1", None, TypeError),
        ("0 0 * mon *", None, None, InvalidArgument),
        ("0 0 * jan1 *", None, None, InvalidArgument),
        ("0 0 * * */tue", None, None, InvalidArgument),
        ("0 0 * * fri-mon", None, None, InvalidArgument),
        ("0 0 * * \ud800", None, None, InvalidArgument),
        (" ", None, None, InvalidArgument),
        ("0 0 30 2 *", None, None, InvalidArgument),
        ("1," * 200 + "1 * * * *", None, None, InvalidArgument),
        ("* * * * *", None, "Mars/Olympus", InvalidArgument),
        ("* * * * *", None, "", InvalidArgument),
        (b"* * * * *", None, None, TypeError),
        ("* * * * *", None, 1, TypeError),
    ],
)
def test_a_bad_rule_is_refused(cron: Any, every: Any, timezone: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        recurrence_of(cron, every, timezone)


def test_equal_rules_have_one_form() -> None:
    assert recurrence_of(" 0  6 * * *\n", None, "UTC") == recurrence_of("0 6 * * *", None, None)
    assert recurrence_of(None, 16.1, None).every_ms == 16_100


@pytest.mark.parametrize(
    ("names", "numbers"),
    [
        ("* sun", "* 0"),
        ("JAN,dec Mon-Friday", "1,12 1-5"),
        ("march-sep/2 fri-sun", "3-9/2 5-7"),
        ("* sun-tue,6-sunday", "* 0-2,6-7"),
        ("* sun-sun", "* 0-0"),
    ],
)
def test_names_of_months_and_weekdays_are_sent_as_numbers(names: str, numbers: str) -> None:
    assert recurrence_of(f"30 0 * {names}", None, None).cron.decode() == f"30 0 * {numbers}"


def test_the_payload_is_limited() -> None:
    message = bytes(limits.SCHEDULE_PAYLOAD_BYTES_MAX + 1), b"", b""
    with pytest.raises(TooLarge):
        definition_of("name", recurrence_of(None, 1, None), (0, 0, 0), message)
