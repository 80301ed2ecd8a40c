"""The decorators of `gimmal.App` need no store, and refuse mistakes at import."""

from collections.abc import Callable
from typing import Any

import pytest

import gimmal


def test_a_job_is_defined_and_called_without_a_store() -> None:
    app = gimmal.App("not an address")

    @app.job(max_retries=3)
    def double(number: int) -> int:
        """Its text."""
        return 2 * number

    assert (double(4), double.name, double.__doc__) == (8, "double", "Its text.")
    assert app.periodic(every=1)(lambda: 7)() == 7


@pytest.mark.parametrize(
    "function", [lambda: 0, lambda a, b: 0, lambda *a: 0, lambda a, *, message: 0, lambda a: (yield)]
)
def test_a_function_that_a_worker_cannot_call_is_refused(function: Callable[..., Any]) -> None:
    with pytest.raises(TypeError, match="cannot register the job"):
        gimmal.App().job(function)


def test_a_periodic_job_has_no_payload() -> None:
    gimmal.App().periodic(every=1)(lambda message: 0)
    with pytest.raises(TypeError, match="parameters of a periodic job"):
        gimmal.App().periodic(every=1)(lambda payload: 0)


def test_an_unknown_option_is_refused() -> None:
    with pytest.raises(TypeError, match="no option 'retries'"):
        gimmal.App().job(abs, retries=3)  # type: ignore[call-overload]


def test_two_jobs_cannot_share_a_name() -> None:
    app = gimmal.App()
    app.job(len)
    app.job(len, name="other")
    with pytest.raises(gimmal.InvalidArgument, match="second job 'len'"):
        app.job(len)
