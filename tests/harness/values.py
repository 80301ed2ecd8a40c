"""Hypothesis strategies for all values that a client stores without a serializer.

Compare them by `repr`: it shows types, time zones, folds and the digits of decimals, and it is equal for NaN.
"""

from datetime import datetime, timedelta, timezone
from decimal import Decimal
from zoneinfo import ZoneInfo

from hypothesis import strategies as st

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN)
SKIPPED = datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)

_OFFSETS = st.integers(-86_399, 86_399).map(lambda seconds: timezone(timedelta(seconds=seconds)))
_ZONES = st.none() | _OFFSETS | st.timezone_keys(allow_prefix=False).map(ZoneInfo)
_INTEGERS = st.integers(-(2**63), 2**63 - 1)
_TIMES = st.one_of(
    st.datetimes(timezones=_ZONES),
    st.sampled_from([moment.replace(fold=fold) for moment in (REPEATED, SKIPPED) for fold in (0, 1)]),
    st.dates(),
    st.times(timezones=_ZONES),
    st.timedeltas(),
)
_ODD_DECIMALS = st.sampled_from(
    ["-0", "1.50", "1E+999999999999999999", "1E-1999999999999999997", "-sNaN7", "9" * 5_000]
)

EVERYDAY = _TIMES | st.uuids(allow_nil=True) | st.decimals() | _ODD_DECIMALS.map(Decimal)
"""Objects of the extension types."""

_TAGS = st.sampled_from(["base64", "float", "$dict", "$datetime", "$date", "date", "base64:eA==", "base64:"])
"""Keys that have a meaning in the JSON of the command line."""

_KEYS = _TAGS | st.text() | st.binary() | _INTEGERS | _TIMES | st.uuids() | st.decimals(allow_nan=False)
_SCALARS = st.none() | st.booleans() | _INTEGERS | st.floats() | st.text() | st.binary() | EVERYDAY

VALUES = st.recursive(
    _SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(_KEYS, inner, max_size=4)
        | st.dictionaries(_TAGS, inner, max_size=1)
    ),
    max_leaves=12,
)
