"""Which jobs a worker runs with `--only` and `--except`."""

import pytest

import gimmal
from gimmal.worker.app import select_jobs

APP = gimmal.App("shop")
APP.job(lambda: None, name="mail")
APP.job(lambda: None, name="make_report")
APP.job(lambda: None, name="render", route="gpu")


@pytest.mark.parametrize(
    ("only", "excluded", "queues"),
    [
        (["gpu"], [], ["shop.render"]),
        (["*"], ["gpu"], ["shop.mail", "shop.make_report"]),
        (["ma*", "mail", "render"], ["*_report"], ["shop.mail", "shop.render"]),
    ],
)
def test_patterns_match_names_and_routes(only: list[str], excluded: list[str], queues: list[str]) -> None:
    assert [job.queue_name for job in select_jobs(APP, only, excluded)] == queues


@pytest.mark.parametrize(
    ("only", "excluded", "text"),
    [(["mail", "cpu"], [], "matches 'cpu'"), (["*"], ["x*"], "matches 'x"), (["gpu"], ["render"], "leaves no job")],
)
def test_a_pattern_without_a_job_is_refused(only: list[str], excluded: list[str], text: str) -> None:
    with pytest.raises(gimmal.InvalidArgument, match=text):
        select_jobs(APP, only, excluded)
