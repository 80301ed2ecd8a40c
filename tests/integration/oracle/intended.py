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


def _finds_more_models(difference: Difference) -> bool:
    """Return whether a search among models has found, removed or inserted more than before, and not less."""
    call, old, new = difference.step.call, difference.old, difference.new
    old_size, new_size = (sum(map(int, re.findall(r"list of (\d+)", one))) for one in (old, new))
    return (
        difference.program.kind in ("Item", "Order")
        and difference.client == "new"
        and (new_size == old_size or ("linsert" if new_size > old_size else "lrem") in call)
        and all(new.count(nothing) <= old.count(nothing) for nothing in ("None", "[]"))
    )


def _has_same_entries(difference: Difference) -> bool:
    start = r"b?'(?:\{t\})?k\d+': "
    old, new = (re.findall(rf"{start}.*?(?=, {start}|\}}[^}}]*$)", one) for one in (difference.old, difference.new))
    return difference.client == "new" and old != new and sorted(old) == sorted(new)


# A position, a count or a list of positions among the results, and the state of a list.
_FOUND = r"(?:^|(?<=^\[)|(?<=, ))(None|-?\d+|\[[\d, ]*\])(?=[,\]]| \|)|(?<=\| )(list of \d+, ttl \S+|none)"

CHANGES = [
    Change(
        "An item of a list that is read without `type=` is a plain dict or list",
        call=r"\.(lindex|lrange|[lr]pop|lmove)\(|cached_read",
        old=r"\b_(Dict|List)\b",
        new=r"",
        only_if=lambda one: one.client == "new",
    ),
    Change(
        "An item that was read from a list can be the argument or the result of a cached function",
        call=r"cached_read\('list'\)",
        old=r"(?<=ttl )(\S+) \| \d+$",
        new=r"(?<=ttl )(\S+) \| \d+$",
        only_if=lambda one: one.client == "new" and "_Dict" in one.old,
    ),
    Change(
        "A search in a list finds an equal model, whichever of its fields are set",
        call=r"\.(lrem|lpos|linsert)\(",
        old=_FOUND,
        new=_FOUND,
        only_if=_finds_more_models,
    ),
    Change(
        "`get_many` returns its dict in the order of the keys",
        call=r"\.get_many\(",
        old=r"^\[?\{.*\}",
        new=r"^\[?\{.*\}",
        only_if=_has_same_entries,
    ),
    Change(
        "The call is atomic for up to 32,768 such keys and 15 MiB, and raises `TooLarge` beyond that",
        call=r"db\.(get|set|delete)_many\(.*\{t\}.*(32769|15728641)",
        old=r"^(?!raises).*",
        new=r"^raises TooLarge \| .*",
        only_if=lambda one: one.client == "new",
    ),
    Change(
        "More than 8,192 need level 10",
        call=r"db\.(get|set|delete)_many\(.*\{t\}k', (8193|32768)\)",
        old=r"^(?!raises).*",
        new=r"^raises FeatureNotEnabled \| .*",
        only_if=lambda one: one.client == "new" and one.setup.level < 10,
    ),
    Change(
        "One write can name 32,768 members or items instead of 1,000",
        call=r"\.(hset|hdel|sadd|srem|zadd|zrem|[lr]push)\(.*names\('m', (1001|32768)\)",
        old=r"^raises InvalidArgument \| .*",
        new=r"^(\d+|None) \| .*",
        only_if=lambda one: one.client == "new",
    ),
    Change(
        "`expire` takes `nx=True`, also in transactions",
        call=r"\.expire\([^=]*(=[^=]*){0,2}\bnx=",
        old=r"^raises TypeError.*",
        new=r"^.*",
        only_if=lambda one: one.client == "new",
    ),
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
            old, new = re.sub(change.old, "", old), re.sub(change.new, "", new)
            used.append(change)
            if old == new:
                return used
    return []
