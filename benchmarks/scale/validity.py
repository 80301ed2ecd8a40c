"""How a report says that its run does not count. Such a report never replaces those on the page on scaling."""

import os
from collections.abc import Iterator

from benchmarks.harness.rows import WrongReplyError
from benchmarks.processes import busy_cores
from gimmal.bench.load import Load

NOT_VALID = "**Not valid"
NOT_MEASURED = "**Predicted, not measured"
IDLE = 0.25  # the share of the machine that other work may use


def is_valid(report: str) -> bool:
    """Return whether a report may replace the measurements on the page."""
    return NOT_VALID not in report and NOT_MEASURED not in report


def doubts_about_machine(busy: float) -> Iterator[str]:
    """Yield a paragraph if too large a share of the machine was in use before the run."""
    if busy > IDLE:
        yield f"{NOT_VALID}:** other work used {min(busy, 1):.0%} of the machine when the run began."


def busy_share() -> float:
    """Return the share of the machine that is in use now."""
    return busy_cores() / (os.cpu_count() or 1)


def check_data(load: Load, calls: int) -> None:
    """Finish a load that has made so many calls, and raise `WrongReplyError` unless all its data is right."""
    verdict = load.finish()
    verdict.conclude(calls, policies=["refuse"])
    if verdict.result != "ok":
        raise WrongReplyError("the check of the data", verdict, "ok")
