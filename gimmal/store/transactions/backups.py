"""The commands for transaction-consistent backups: they pause a partition's commit decisions, and detect new ones.

Below feature level 5, or with `--no-consistent`, a backup reads one partition after the other. It has all of each
transaction or nothing if

- before its first state, no coordinator has a decision that a participant may not have finished, and
- after its last state, no coordinator has made another decision.

DECIDED shows both. PAUSE only makes them come true: a pause that ends too early costs the backup, not its consistency.
`gimmal.admin.backup_consistency` sends these commands.
"""

from typing import Final

from gimmal.store.keys import Refused
from gimmal.store.transactions.commands import PART
from gimmal.store.transactions.state import PAUSED, Transactions
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.messages import Refusal
from gimmal.wire.permissions import ADMIN, ANY_WRITE
from gimmal.wire.schema import BOOL, POSITIVE, Int

_TOO_MANY: Final = Refused(Refusal.OVERLOADED, f"{limits.PAUSES_MAX} backups have paused the transactions; retry")
_UNFINISHED: Final = Refused(Refusal.LOCKED, "a transaction has committed, and is not finished in all its partitions")


def _pause(state: Transactions, seq: int, now_ms: int, command: Command) -> Refused | None:
    """Begin or renew the pause of one backup. A duration of 0 ends it."""
    _, backup, pause_ms = command
    others = {other: until_ms for other, until_ms in state.pauses.items() if other != backup and now_ms < until_ms}
    if pause_ms and len(others) >= limits.PAUSES_MAX:
        return _TOO_MANY
    state.pauses = (others | {backup: now_ms + pause_ms}) if pause_ms else others
    return None


PAUSE: Final = PART.write(
    170, "pause transactions", _pause, POSITIVE, Int(0, limits.PAUSE_MS_MAX), permission=ADMIN, growth=None
)


def _resumed(state: Transactions, now_ms: int, command: Command) -> Refused | None:
    """Refuse during a pause. The client waits by its retries, and holds no lock meanwhile."""
    return PAUSED if state.is_paused(now_ms) else None


RESUMED: Final = PART.read(171, "wait for backup", _resumed, permission=ANY_WRITE)


def _decided(state: Transactions, now_ms: int, command: Command) -> Refused | tuple[int, int]:
    """Return the number of the last decision, and how many are unfinished. Optionally refuse until none is."""
    _, must_be_finished = command
    return _UNFINISHED if must_be_finished and state.decisions else (state.decided_last, len(state.decisions))


DECIDED: Final = PART.read(172, "read decisions", _decided, BOOL, permission=ADMIN)
