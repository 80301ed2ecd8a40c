"""The command with which a transaction that has lost a conflict keeps other writes away during its next attempt.

A transaction reads without locks, so on a busy key it could lose each time. A *reservation* gives it a turn. It is not
logged, and correctness never depends on it: the commit still checks all reads. So a new leader simply has none, and the
worst result is another conflict. `gimmal.node.transactions.reservations` keeps them. Decision 0044 has the reasons.
"""

from typing import Final

from gimmal.store.keys import PART
from gimmal.wire import limits
from gimmal.wire.commands import KEY, Name, TransactionList
from gimmal.wire.permissions import WRITE
from gimmal.wire.schema import Int

TOKEN_BYTES: Final = 8
"""A token is random. The transactions whose ids begin with it may write the reserved keys."""

_TOKEN: Final = Name(TOKEN_BYTES, TOKEN_BYTES)
_KEYS: Final = TransactionList(KEY)
_HOLD_MS: Final = Int(0, limits.TRANSACTION_HOLD_MS_MAX)

RESERVE: Final = PART.on_leader(192, "reserve keys", _TOKEN, _KEYS, _HOLD_MS, permission=WRITE)
"""Wait until the keys are free, and reserve them for a time. The result is whether they are reserved.

A reservation ends earlier with a PREPARE or COMMIT of its token, or with a RESERVE for the time 0.
"""
