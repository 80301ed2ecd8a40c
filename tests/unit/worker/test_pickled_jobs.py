"""A job is pickled by its name, so that a process pool can take it."""

import copy
import pickle

import pytest

import gimmal

app = gimmal.App("pickled")


@app.job(name="another-name")
def send(number: int) -> int:
    return number


def test_a_job_and_its_methods_are_pickled_by_name() -> None:
    assert pickle.loads(pickle.dumps(send)) is send
    assert pickle.loads(pickle.dumps(send.enqueue)) == send.enqueue
    assert copy.deepcopy(send) is send


def test_the_options_of_using_travel_along_and_leave_the_job_as_it_was() -> None:
    later = pickle.loads(pickle.dumps(send.using(delay=60).using(priority=1)))
    assert (later(7), later._enqueue_options) == (7, {"delay": 60, "priority": 1})
    assert send._enqueue_options == {}


def test_a_job_that_no_module_has_is_refused_as_a_function_is() -> None:
    local = gimmal.App("local").job(lambda: None, name="local")
    with pytest.raises((pickle.PicklingError, AttributeError), match="local object"):
        pickle.dumps(local)
