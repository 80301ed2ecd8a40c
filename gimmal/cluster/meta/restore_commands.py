"""The commands of the meta group that close a cluster for the restore of a backup, and open it again.

Both change the `RestoreMark` of the table, by which nodes refuse clients (`gimmal.node.data.restore_gate`). Both also
begin a new epoch in each partition that has a leader. That has three effects, which a failover has too:

- A leader refuses all operations that wait, such as watches and consumes, and starts its timers anew.
- Each write of the old epoch is applied or lost for good before the first one of the new epoch.
- A follower accepts no entry of the new epoch before it has the table with the mark.
"""

from typing import Final

from gimmal.cluster.meta.command_table import DONE, Outcome, Proposer, Result, define, refused
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import RestoreMark
from gimmal.types import Command
from gimmal.wire.schema import BOOL, NATURAL, POSITIVE, Row


def _begin_restore(state: MetaState, index: int, command: Command) -> Result:
    _, token, seen_number, seen_as_unfinished = command
    mark = state.restore
    if mark.token == token and mark.is_unfinished:
        return Result(Outcome.DONE, mark.number)
    if (mark.number, mark.is_unfinished) != (seen_number, seen_as_unfinished):
        return refused("another restore has begun or ended meanwhile")
    _set_mark(state, index, RestoreMark(index, token, is_unfinished=True))
    return Result(Outcome.DONE, index)


BEGIN_RESTORE: Final = define(24, "restore", _begin_restore, Proposer.OPERATOR, Row(POSITIVE, NATURAL, BOOL))
"""(random token, number of the last restore, whether that is unfinished): returns the number of the new restore.

It takes the place of an unfinished one. The command names the mark that its sender has seen, so a late copy cannot
close the cluster again, and no restore replaces data that was loaded after its sender has checked the cluster."""


def _end_restore(state: MetaState, index: int, command: Command) -> Result:
    _, number = command
    if state.restore.number != number:
        return refused("another restore has begun meanwhile")
    if state.restore.is_unfinished:
        _set_mark(state, index, state.restore._replace(is_unfinished=False))
    return DONE


END_RESTORE: Final = define(25, "end restore", _end_restore, Proposer.OPERATOR, Row(POSITIVE))
"""(number of the restore): lets clients in again."""


def _set_mark(state: MetaState, index: int, mark: RestoreMark) -> None:
    state.restore = mark
    for partition, row in enumerate(state.partitions):
        if row.leader is not None:  # otherwise the next election begins the epoch
            state.write(index, partition, row._replace(epoch=row.epoch + 1))
    state.mark_changed(index)
