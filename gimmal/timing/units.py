"""Reads durations that people type with units, in settings and on the command line."""

import re
from decimal import Decimal
from typing import Final

_MS_BY_UNIT: Final = {"ms": 1, "s": 1_000, "sec": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
_PART: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,9})?) ?(ms|sec|s|min|m|h|d) ?")


def in_seconds(text: str) -> str:
    """Return `60s`, `500ms` or `1h30m` as a plain number of seconds. Any other text is left to the caller's check.

    Units are in lower case, because `1M` may mean a month.
    """
    typed = text.strip()
    if not typed or _PART.sub("", typed):
        return text
    total_ms = sum((Decimal(number) * _MS_BY_UNIT[unit] for number, unit in _PART.findall(typed)), Decimal())
    return f"{(total_ms / 1_000).normalize():f}"
