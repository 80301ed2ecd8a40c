"""The intended differences from the previous release. A release empties this list."""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.integration.oracle.comparison import Difference


class Change(NamedTuple):
    """An intended difference.

    It explains only the part of the old outcome that `old` matches, and the part of the new one that `new` matches.
    The rest has to be equal, or explained by another change.

    Attributes:
        changelog: words of its line in CHANGELOG.md.
        call: a pattern that the call contains.
        old: a pattern for what the previous release gives.
        new: a pattern for what takes its place.
        only_if: a further condition, for example on the release of the client or on the level.
    """

    changelog: str
    call: str
    old: str
    new: str
    only_if: Callable[[Difference], bool] = lambda _: True


CHANGES = [
    Change(
        "`purge`, `pause` and `resume` of a queue refuse `tenant=None`",
        call=r"\)\.(purge|pause|resume)\(.*tenant=None",
        old=r"^(\d+|None|raises (Queue|Group)NotFound) \| .*",
        new=r"^raises InvalidArgument \| .*",
        only_if=lambda one: one.client == "new",
    ),
    Change(
        "the job of `on_dead` has the tenant of the dead one",
        call=r"app\.drain",
        old=r"tenant=None(?=, headers=\{[^}]*'dead-job')",
        new=r"tenant=(None|'[xy]')(?=, headers=\{[^}]*'dead-job')",
        only_if=lambda one: one.client == "new" and one.setup.level >= 10,
    ),
]


def explanation(difference: Difference, changes: Sequence[Change]) -> list[Change]:
    """Return the changes that together explain all of a difference, or none."""
    old, new, used = difference.old, difference.new, []
    for change in changes:
        texts = (change.call, difference.step.call), (change.old, old), (change.new, new)
        if all(re.search(pattern, text) for pattern, text in texts) and change.only_if(difference):
            old, new = re.sub(change.old, "…", old), re.sub(change.new, "…", new)
            used.append(change)
            if old == new:
                return used
    return []
