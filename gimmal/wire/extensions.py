"""Serializes the Python types that msgpack lacks: dates, times, durations, UUIDs and decimals.

A value stores such an object as a msgpack extension type, whose data is its text in ASCII. The command line prints the
same text. It follows ISO 8601, with suffixes in brackets as in RFC 9557:

    2026-10-25T02:30:00+01:00[Europe/Berlin][fold=1]

The text may come from any client. So a code selects one of the fixed rows below, and a time zone is loaded only if it
is in the list of this machine: `ZoneInfo` would otherwise open files and import packages that are named by its key.
"""

import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal, InvalidOperation
from functools import cache
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

_MICROSECOND: Final = timedelta(microseconds=1)
_SECOND: Final = timedelta(seconds=1)
_SUFFIXES: Final = re.compile(r"(?P<iso>[^\[]+)(?:\[(?P<zone>[^\]=]+)\])?(?P<fold>\[fold=1\])?")
_DURATION: Final = re.compile(r"(?P<minus>-?)PT(?P<seconds>[0-9]{1,14})(?:\.(?P<fraction>[0-9]{1,6}))?S")
_DECIMALS: Final = Context(traps=[InvalidOperation])  # the context of the thread may turn malformed text into NaN
_SHOWN_MAX: Final = 80


class Extension(NamedTuple):
    """A type, with its code in msgpack, its name in JSON, and the functions to and from its text."""

    code: int
    name: str
    type: type
    to_text: Callable[[Any], str]
    parse: Callable[[str], Any]

    def from_text(self, text: str) -> Any:
        """Return the object of a text. Raises ValueError, which says what is wrong with it."""
        try:
            return self.parse(text)
        except UnknownHere:
            raise
        except (ValueError, ArithmeticError):
            raise ValueError(f"{text[:_SHOWN_MAX]!r} is not a valid {self.name}") from None


class UnknownHere(ValueError):
    """This machine lacks a time zone, or this release an extension type. Another reader may have it."""


_zone_keys: Final = cache(available_timezones)


def _known(key: str) -> str:
    if key not in _zone_keys():
        raise UnknownHere(
            f"the time zone {key[:_SHOWN_MAX]!r} is unknown on this machine; if it is an IANA name, install or "
            "upgrade the package tzdata"
        )
    return key


def _suffixes(value: datetime | time) -> str:
    """Return what ISO 8601 lacks: the key of the time zone, and which of two equal times of day is meant."""
    offset, zone = value.utcoffset(), value.tzinfo
    if offset and abs(offset) < _SECOND:  # `fromisoformat` would read it as UTC
        raise ValueError(f"the UTC offset of {value} is less than a second")
    key = f"[{_known(zone.key)}]" if isinstance(zone, ZoneInfo) and zone.key is not None else ""
    return f"{key}[fold=1]" if value.fold else key


def _split(text: str) -> tuple[str, ZoneInfo | None, int]:
    """Return the ISO 8601 part of a text, its time zone, and its fold."""
    parts = _SUFFIXES.fullmatch(text)
    if parts is None:
        raise ValueError(text)
    return parts["iso"], ZoneInfo(_known(parts["zone"])) if parts["zone"] else None, 1 if parts["fold"] else 0


def _require_equal(plain: object, value: object) -> None:
    """Refuse an object of a subclass that holds more than its base class, as those of pandas with nanoseconds do."""
    if plain != value:
        advice = "round it to microseconds" if value == value else "store None for a missing time"  # noqa: PLR0124
        raise ValueError(f"{value!r} is not equal to any {type(plain).__name__}: {advice}")


def _datetime_text(value: datetime) -> str:
    if type(value) is not datetime:
        _require_equal(datetime.combine(datetime.date(value), datetime.timetz(value)), value)
    return datetime.isoformat(value) + _suffixes(value)


def _parse_datetime(text: str) -> datetime:
    if not text.endswith("]"):
        return datetime.fromisoformat(text)
    iso, zone, fold = _split(text)
    written = datetime.fromisoformat(iso).replace(fold=fold)
    if zone is None:
        return written
    if written.tzinfo is None:
        raise ValueError(text)
    local = written.replace(tzinfo=zone)
    # The writer may have had other rules for the zone. Then the instant counts, not the time of day.
    return local if local.utcoffset() == written.utcoffset() else written.astimezone(zone)


def _time_text(value: time) -> str:
    return time.isoformat(value) + _suffixes(value)


def _parse_time(text: str) -> time:
    iso, zone, fold = _split(text)
    written = time.fromisoformat(iso)
    return written.replace(tzinfo=zone or written.tzinfo, fold=fold)


def _timedelta_text(value: timedelta) -> str:
    microseconds = timedelta.__floordiv__(value, _MICROSECOND)
    if type(value) is not timedelta:
        _require_equal(microseconds * _MICROSECOND, value)
    seconds, fraction = divmod(abs(microseconds), 1_000_000)
    number = f"{seconds}.{fraction:06}".rstrip("0") if fraction else str(seconds)
    return f"-PT{number}S" if microseconds < 0 else f"PT{number}S"


def _parse_timedelta(text: str) -> timedelta:
    parts = _DURATION.fullmatch(text)
    if parts is None:
        raise ValueError(text)
    return int(parts["minus"] + parts["seconds"] + (parts["fraction"] or "").ljust(6, "0")) * _MICROSECOND


EXTENSIONS: Final = (
    Extension(1, "datetime", datetime, _datetime_text, _parse_datetime),  # before `date`, which is its base class
    Extension(2, "date", date, date.isoformat, date.fromisoformat),
    Extension(3, "time", time, _time_text, _parse_time),
    Extension(4, "timedelta", timedelta, _timedelta_text, _parse_timedelta),
    Extension(5, "uuid", UUID, UUID.__str__, UUID),
    Extension(6, "decimal", Decimal, _DECIMALS.to_sci_string, lambda text: Decimal(text, _DECIMALS)),
)
"""Stored values have these codes and texts, so they never change."""

EXTENSION_TYPES: Final = tuple(extension.type for extension in EXTENSIONS)
_BY_CODE: Final = {extension.code: extension for extension in EXTENSIONS}


def extension_of(value: object) -> Extension | None:
    """Return the row for an object of one of the types, or of a subclass."""
    for extension in EXTENSIONS:
        if isinstance(value, extension.type):
            return extension
    return None


def unpack_extension(code: int, data: bytes) -> Any:
    """Return the object of a msgpack extension type. Raises ValueError for an unknown code or malformed data."""
    extension = _BY_CODE.get(code)
    if extension is None:
        raise UnknownHere(f"it has the unknown extension type {code}")
    return extension.from_text(data.decode("ascii", "replace"))
