"""Converts between the arguments of Redis commands and the values and times of the client.

Redis has only byte strings. An argument that is the usual form of a 64-bit integer is stored as an integer, so the
nodes can add to it. Every argument is read back unchanged.
"""

import decimal
import math
import re
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final, TypeVar

from gimmal.client.calls.halving import pages_of
from gimmal.gateway.resp import ReplyError, Unsupported, shown
from gimmal.wire import limits

_T = TypeVar("_T")

TIME_UNITS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")
NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
TTL_MAX_S: Final = limits.TTL_MS_MAX / 1000
"""Longer times to live are cut to this. Programs use them to say "never"."""

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
# An argument can have millions of digits. `++` and `*+` keep a failed match from going back through all of them.
_SCORE: Final = re.compile(rb"[-+]?((?P<digits>(\d++(\.\d*+)?|\.\d++)(e[-+]?\d++)?)|inf|infinity)", re.IGNORECASE)
_DECIMAL: Final = re.compile(rb"[-+]?(\d{1,400}(\.\d{0,400})?|\.\d{1,400})([eE][-+]?\d{1,3})?")
_DECIMALS: Final = decimal.Context(prec=19, Emin=-308, Emax=308, traps=[])
_NOT_A_FLOAT: Final = "ERR value is not a valid float"


def value_of(argument: bytes) -> bytes | int:
    """Return the value that is stored for an argument."""
    is_integer = _INTEGER.fullmatch(argument) and limits.INTEGER_MIN <= int(argument) <= limits.INTEGER_MAX
    return int(argument) if is_integer else argument


def has_string_form(value: Any) -> bool:
    """Return whether Redis clients can read a value. Python clients also store other types."""
    return type(value) in (bytes, str, int, float)


def string_of(value: Any) -> bytes | None:
    """Return the Redis string for a stored value. None, for a missing key, stays None."""
    if value is None or isinstance(value, bytes):
        return value
    if not has_string_form(value):
        raise Unsupported(
            f"WRONGTYPE cannot read a value of type {type(value).__name__}: store text, bytes or a number"
        )
    return str(value).encode()


def strings_of(values: Iterable[Any]) -> list[bytes | None]:
    """Return `string_of` for each value."""
    return [value if type(value) is bytes else string_of(value) for value in values]


def integer(argument: bytes) -> int:
    """Return an argument as an integer."""
    if isinstance(value := value_of(argument), bytes):
        raise ReplyError(NOT_AN_INTEGER)
    return value


def score(argument: bytes, otherwise: str = _NOT_A_FLOAT, *, may_overflow: bool = False) -> float:
    """Return an argument as the score of a member. With `may_overflow`, too large a number stands for infinity."""
    found = _SCORE.fullmatch(argument)
    if found is None or (found["digits"] and not may_overflow and math.isinf(float(argument))):
        raise ReplyError(otherwise)
    return float(argument)


def at_least(low: int, argument: bytes, what: str) -> int:
    """Return an argument as an integer of at least 0 or 1."""
    if isinstance(number := value_of(argument), bytes) or number < low:
        raise ReplyError(f"ERR {what} {'should be greater than 0' if low else 'is out of range, must be positive'}")
    return number


def decimal_of(argument: bytes, otherwise: str = _NOT_A_FLOAT) -> decimal.Decimal:
    """Return an argument as a decimal number."""
    if not _DECIMAL.fullmatch(argument):
        raise ReplyError(otherwise)
    return decimal.Decimal(argument.decode())


def decimal_sum(old: bytes | None, amount: bytes, if_old_is_invalid: str = _NOT_A_FLOAT) -> bytes:
    """Return the sum of two decimal numbers, with up to 19 significant digits. A missing one counts as 0."""
    total = _DECIMALS.add(decimal_of(b"0" if old is None else old, if_old_is_invalid), decimal_of(amount))
    if not total.is_finite():
        raise ReplyError("ERR increment would produce NaN or Infinity")
    return f"{_DECIMALS.normalize(total):f}".encode()


def wait_seconds(argument: bytes) -> float:
    """Return the timeout of a blocking command. In Redis, 0 means for ever."""
    seconds = score(argument, "ERR timeout is not a float or out of range")
    if seconds < 0:
        raise ReplyError("ERR timeout is negative")
    return seconds if 0 < seconds <= TTL_MAX_S else math.inf


def pairs_of(command: str, arguments: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the arguments of a command as one or more pairs."""
    if not arguments or len(arguments) % 2:
        raise ReplyError(f"ERR wrong number of arguments for '{command}' command")
    return list(zip(arguments[::2], arguments[1::2], strict=True))


def batches(items: Sequence[_T]) -> list[list[_T]]:
    """Return members or items in lists that each fit into one write."""
    return list(map(list, pages_of(items, limits.MEMBERS_MAX)))


def seconds_until(unit: bytes, argument: bytes) -> float:
    """Return the time to live for a time in one of `TIME_UNITS`; at most 0 if it has passed."""
    now_ms = time.time_ns() // 1_000_000
    given_ms = integer(argument) * (1 if unit.startswith(b"P") else 1000)
    at_ms = given_ms if unit.endswith(b"AT") else now_ms + given_ms
    if given_ms < limits.INTEGER_MIN or at_ms > limits.INTEGER_MAX:
        raise ReplyError("ERR invalid expire time: in milliseconds since 1970, it exceeds 64 bits")
    return min((at_ms - now_ms) / 1000, TTL_MAX_S)


def options_of(arguments: Iterable[bytes], flags: Collection[bytes], named: Collection[bytes]) -> dict[bytes, bytes]:
    """Return options by their names in capitals. Those in `named` are followed by a value."""
    options = {}
    rest = iter(arguments)
    for argument in rest:
        name = argument.upper()
        if name not in flags and name not in named:
            raise Unsupported(
                f"ERR syntax error: the gimmal gateway has no option '{shown(argument)}' for this command"
            )
        value = next(rest, None) if name in named else b""
        if value is None:
            raise ReplyError(f"ERR syntax error: option '{shown(argument)}' needs a value")
        options[name] = value
    return options


def end_and_count(arguments: Sequence[bytes], *ends: bytes) -> tuple[bytes, int]:
    """Return the arguments after the keys of LMPOP or ZMPOP: one of the ends, and the COUNT."""
    if not 1 <= len(arguments) <= 3 or arguments[0].upper() not in ends:
        raise ReplyError(f"ERR syntax error: expected {b' or '.join(ends).decode()}, and at most one COUNT")
    return arguments[0].upper(), at_least(1, options_of(arguments[1:], (), (b"COUNT",)).get(b"COUNT", b"1"), "count")


def one_of(options: Collection[bytes], *names: bytes) -> bytes | None:
    """Return the given one of options that exclude each other, or None."""
    given = [name for name in names if name in options]
    if len(given) > 1:
        raise ReplyError(f"ERR syntax error: {b' and '.join(given).decode()} exclude each other")
    return given[0] if given else None
