"""The commands for advisory locks, which keep an optimistic transaction from starving on contended keys.

A transaction reads without locks, so on a busy key it could lose each time. An *advisory lock* gives it a turn. It is
not logged, and correctness never depends on it: the commit still checks all reads. So a new leader simply has none, and
the worst result is another conflict. `gimmal.node.transactions.advisory_locks` keeps them.
`docs/internals/decisions-data.md#conflicts` has the reasons.
"""

from typing import Final

from gimmal.store.keys import PART
from gimmal.store.transactions import commands
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import KEY, STEPS, Name
from gimmal.wire.permissions import ANY_WRITE, WRITE
from gimmal.wire.schema import Int, Many

TOKEN_BYTES: Final = 8
"""A token is random. The transactions whose ids begin with it may write the reserved keys."""

_TOKEN: Final = Name(TOKEN_BYTES, TOKEN_BYTES)
_KEYS: Final = Many(KEY, high=limits.TRANSACTION_STEPS_MAX)
_HOLD_MS: Final = Int(0, limits.TRANSACTION_HOLD_MS_MAX)

RESERVE: Final = PART.on_leader(192, "reserve keys", _TOKEN, _KEYS, _HOLD_MS, permission=WRITE)
"""Wait until the keys are free, and reserve them for a time. The result is whether they are reserved.

An advisory lock ends earlier with a PREPARE or COMMIT of its token, or with a RESERVE for the time 0. That also ends
the wait for it.
"""

RESERVE_STEPS: Final = commands.PART.on_leader(199, "reserve steps", _TOKEN, _HOLD_MS, STEPS, permission=ANY_WRITE)
"""Like RESERVE, but takes the steps of a transaction, and reserves the locks that they need without executing them.

A list of keys cannot name all locks. For example, a step that produces a message locks the message's group key.
"""


RESERVING: Final = RESERVE, RESERVE_STEPS


def terms_of(command: Command) -> tuple[bytes, int]:
    """Return the token of a `RESERVING` command, and for how many milliseconds it reserves."""
    if command[0] == RESERVE:
        _, token, _keys, hold_ms = command
    else:
        _, token, hold_ms, _steps = command
    return token, hold_ms
