"""Computes when a schedule fires: at the multiples of an interval, or by a cron rule in a time zone.

cronsim finds the local times that match a rule. This module maps them to instants, because cronsim follows Debian's
cron where the clocks change:

- A local time that is skipped fires as late as the clocks jump, usually by an hour.
- A local time that is repeated fires once, or twice if the hour of the rule is `*`.

Clients and leaders use this module. Replicas do not: their time zone data may differ.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from gimmal.errors import InvalidArgument

_FIELD: Final = re.compile(r"[0-9*,/-]+")
_ZONE: Final = re.compile(r"[A-Za-z][A-Za-z0-9_+-]*(/[A-Za-z][A-Za-z0-9_+-]*){0,3}")
"""`ZoneInfo` imports the folders of a name as packages. For other names, that can raise any error."""

_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - local times have no zone
_JUMP_S_MAX: Final = 2 * 3600
"""No zone changes its clocks by more."""


class Recurrence(NamedTuple):
    """When a schedule fires: each `every_ms` since 1970, or else by `cron` in `zone`. An empty zone is UTC."""

    every_ms: int
    cron: bytes
    zone: bytes

    def next_ms(self, after_ms: int) -> int:
        """Return the first time after another one, both in Unix milliseconds.

        Raises:
            InvalidArgument: The rule is malformed or never matches, or this machine does not know the zone.
        """
        if self.every_ms:
            return (after_ms // self.every_ms + 1) * self.every_ms
        rule = self.cron.decode(errors="replace")
        fields, zone = _fields_of(rule), _zone_of(self.zone.decode(errors="replace"))
        try:
            return _next_match_s(fields, zone, after_ms // 1000) * 1000
        except (CronSimError, OverflowError, ValueError, OSError) as error:  # all but the first: beyond the year 9999
            raise InvalidArgument(f"cron rule {rule!r} matches no time: {str(error).lower()}") from None


def _fields_of(rule: str) -> list[str]:
    """Return the fields of a rule for cronsim, which takes a day field that starts with `*` for an unrestricted one."""
    fields = rule.split()
    if len(fields) != 5 or not all(map(_FIELD.fullmatch, fields)):
        raise InvalidArgument(
            "a cron rule must have five fields (minute, hour, day, month, weekday) of numbers and * , - /, not "
            f"{rule!r}"
        )
    for place, every_day in ((2, "1-31"), (4, "0-7")):
        if fields[place] not in ("*", "*/1"):
            fields[place] = fields[place].replace("*", every_day)
    return fields


@lru_cache(maxsize=1_024)  # `ZoneInfo` reads a file, and keeps only eight zones
def _zone_of(name: str) -> tzinfo:
    if name in ("", "UTC"):
        return UTC
    if _ZONE.fullmatch(name):
        with suppress(KeyError, ValueError, OSError, ImportError):
            return ZoneInfo(name)
    raise InvalidArgument(
        f"unknown time zone {name!r}: use a name such as 'Europe/Berlin', and install the package tzdata if the "
        "system has no time zone data"
    )


def _next_match_s(fields: list[str], zone: tzinfo, after_s: int) -> int:
    """Return the first match after a time. Where the clocks change, local times and instants differ in order."""
    offset = min(_offset_at(after_s - _JUMP_S_MAX, zone), _offset_at(after_s + _JUMP_S_MAX, zone))
    found: list[int] = []
    for local in CronSim(" ".join(fields), _EPOCH + timedelta(seconds=after_s) + offset):
        # By the offsets before and after a change. They differ if the local time is skipped or repeated.
        old_s, new_s = (int(local.replace(tzinfo=zone, fold=fold).timestamp()) for fold in (0, 1))
        if old_s > after_s:
            found.append(old_s)
        if new_s > max(old_s, after_s) and fields[1] == "*":
            found.append(new_s)
        if found and min(old_s, new_s) >= min(found):  # later local times are later instants
            return min(found)
    raise CronSimError("the date never comes")


def _offset_at(at_s: int, zone: tzinfo) -> timedelta:
    return datetime.fromtimestamp(at_s, zone).utcoffset() or timedelta()
