"""The result of a command that was refused."""

from typing import NamedTuple

from gimmal.store.collection import KIND_NAMES
from gimmal.wire.messages import Refusal


class Refused(NamedTuple):
    """The result of a command that was refused. `text` gives the reason; the client adds operation and key."""

    refusal: Refusal
    text: str


def wrong_kind(found: int, wanted: int) -> Refused:
    """Return the refusal for a key of the wrong type, like WRONGTYPE in Redis. `KIND_NAMES` has the types."""
    return Refused(Refusal.WRONG_TYPE, f"the key holds a {KIND_NAMES[found]}, not a {KIND_NAMES[wanted]}")
