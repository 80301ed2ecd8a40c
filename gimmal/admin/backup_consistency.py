"""For backups that are not one instant: detects a split transaction, or pauses commits to prevent that.

`gimmal.store.transactions.backups` has the rule and the commands. Both flows run another flow that reads the states.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Final

from gimmal.admin.backup_files import BackupError
from gimmal.client.core.calls import Call, GatherCall
from gimmal.client.flows import Flow, intercepted
from gimmal.errors import OperationTimeout, Unavailable
from gimmal.store.transactions.backups import DECIDED, PAUSE
from gimmal.wire.limits import PAUSE_MS_MAX

_RENEW_AFTER_S: Final = 2.0
_RESUME_TIMEOUT_S: Final = 1.0


def observed(reading: Flow[None], partitions: int) -> Flow[bool]:
    """Run `reading`, and return whether its states are consistent. No transaction waits."""
    before = yield _decisions(partitions, must_be_finished=False)
    yield from reading
    after = yield _decisions(partitions, must_be_finished=False)
    return bool(before == after) and not any(unfinished for _, unfinished in before)


class Pause:
    """The pause of transactions for one backup. `backup` is a random number, and `clock` returns seconds."""

    def __init__(self, partitions: int, backup: int, clock: Callable[[], float]) -> None:
        self._partitions = partitions
        self._backup = backup
        self._clock = clock
        self._renew_at_s = -inf

    def around(self, reading: Flow[None], timeout: float) -> Flow[None]:
        """Run `reading`, which yields only calls, while no transaction over several partitions commits.

        Raises:
            BackupError: the pause has ended early, and a transaction has committed.
            Overloaded: an earlier transaction was not finished after `timeout` seconds.
        """
        before = yield from self._finished(timeout)
        yield from intercepted(reading, self._renew_and_run)
        if before != (yield _decisions(self._partitions, must_be_finished=False)):
            raise BackupError(
                "the backup is not consistent: a transaction has committed, because the pause was not renewed for "
                f"{PAUSE_MS_MAX / 1000:g} s. Check that the cluster is healthy and the destination is fast, then retry"
            )

    def end(self) -> Flow[None]:
        """End the pause. In a partition that does not reply, it ends by itself."""
        parts = [(partition, (PAUSE, self._backup, 0)) for partition in range(self._partitions)]
        yield GatherCall(parts, max_timeout_s=_RESUME_TIMEOUT_S)

    def _renew_and_run(self, call: Call[Any]) -> Flow[Any]:
        yield from self._renew()
        return (yield call)

    def _renew(self) -> Flow[None]:
        if self._renew_at_s <= self._clock():
            self._renew_at_s = self._clock() + _RENEW_AFTER_S
            yield Call(
                [(partition, (PAUSE, self._backup, PAUSE_MS_MAX)) for partition in range(self._partitions)], list
            )

    def _finished(self, timeout: float) -> Flow[Any]:
        """Begin the pause, and return the decisions when all are finished."""
        give_up_at_s = self._clock() + timeout
        while True:
            yield from self._renew()
            call = _decisions(self._partitions, must_be_finished=True)
            call.max_timeout_s = _RENEW_AFTER_S  # because the pause would end during a long wait
            try:
                return (yield call)
            except (Unavailable, OperationTimeout):
                if self._clock() >= give_up_at_s:
                    raise


def _decisions(partitions: int, *, must_be_finished: bool) -> Call[list[Any]]:
    return Call([(partition, (DECIDED, must_be_finished)) for partition in range(partitions)], list)
