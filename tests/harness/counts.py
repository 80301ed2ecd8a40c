"""The counts of a consumer group, in a form that a test can state by names: `Counts(completed=100)`."""

from typing import NamedTuple

import gimmal


class Counts(NamedTuple):
    pending: int = 0
    in_progress: int = 0
    completed: int = 0
    dead_letter: int = 0


def counts(queue: gimmal.Queue) -> Counts:
    """Return the counts of the default group. Delayed messages count as pending."""
    found = queue.stats()
    return Counts(found["pending"] + found["delayed"], found["in_progress"], found["completed"], found["dead_letter"])
