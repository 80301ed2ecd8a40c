"""Decides how much of a key an error may show. Errors end in logs, and a key may be a session id or a token.

An error that the key causes, such as `WrongType`, shows its beginning. One about the cluster shows nothing of it. Both
have the whole key in their attribute `key`.
"""

from contextlib import suppress
from typing import Final, TypeVar

from gimmal.errors import CLUSTER_ERRORS, FeatureNotEnabled, GimmalError, ProtocolError

_Error = TypeVar("_Error", bound=GimmalError)

_WHOLE_MAX: Final = 16  # too short for a random id behind a prefix
_SHOWN_MAX: Final = 24


def is_caused_by_key(kind: type[GimmalError]) -> bool:
    """Return whether a refusal of this kind depends on the key, and not on the state of the cluster."""
    return not issubclass(kind, (*CLUSTER_ERRORS, FeatureNotEnabled, ProtocolError))


def quoted(name: object) -> str:
    """Return a short name in quotes, and of a longer one at most the first half. It may be a key, field or channel."""
    text = name.decode(errors="backslashreplace") if isinstance(name, bytes) else str(name)
    length = len(name) if isinstance(name, bytes) else len(text)
    return repr(text if length <= _WHOLE_MAX else f"{text[: min(length // 2, _SHOWN_MAX)]}...")


def with_key(error: _Error, key: object) -> _Error:
    """Return the error, with the key that it concerns as its attribute: a str, or bytes if it is not UTF-8."""
    if isinstance(key, bytes):
        with suppress(UnicodeDecodeError):
            key = key.decode()
    if isinstance(key, str | bytes):
        error.key = key
    return error
