"""`gimmal backup --from-data-dir`: disaster recovery from the data directories of stopped nodes.

It writes the most complete replica of each partition into a backup, and reports which data may be lost.
"""

import logging
import time
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from gimmal import version
from gimmal.admin.amounts import counted
from gimmal.admin.progress import BYTES, Progress
from gimmal.backup.files import BackupError, destination, is_replaced
from gimmal.backup.writing import Contents, check_replaced_file, new_writer, now_ms
from gimmal.client.calls.arguments import name_text
from gimmal.node.data.scans import CHUNK_BYTES, CHUNK_ITEMS
from gimmal.node.storage.salvage import Doubt, Salvage, Survey
from gimmal.node.storage.salvaged_transactions import Outcomes
from gimmal.node.storage.stopped_node import StoppedNodes, set_aside_folders
from gimmal.store.engine import backup_chunks, highest_number
from gimmal.wire.codec import pack_tree


class Findings(NamedTuple):
    """What the directories have. `surveys` are in the order of the arguments."""

    salvage: Salvage
    surveys: Sequence[Survey]
    outcomes: Outcomes

    @property
    def is_complete(self) -> bool:
        """Whether the backup is known to have every confirmed write up to one moment."""
        return _is_complete(self.salvage, self.surveys)

    def partitions_with(self, doubt: Doubt) -> list[int]:
        """Return the partitions with one kind of doubt, in order."""
        return [partition for partition, found in self.salvage.doubts.items() if found is doubt]

    def to_json(self) -> dict[str, Any]:
        """Return the fields that `--json` adds."""
        salvage = self.salvage
        return {
            "partitions": salvage.partition_count if salvage.is_count_known else None,
            "doubts": {doubt.name.lower(): found for doubt in Doubt if (found := self.partitions_with(doubt))},
            "is_current": salvage.is_current,
            "was_restoring": _was_restoring(self.surveys),
            "behind": list(salvage.behind),
            "is_comparable": salvage.is_comparable,
            "last_write_at": salvage.last_write_ms / 1000,
            "transactions": {
                "finished": len(self.outcomes.finished),
                "aborted": len(self.outcomes.aborted),
                "undecided": [
                    {"home": coordinator, "is_home_missing": is_missing, "names": list(map(name_text, names))}
                    for coordinator, is_missing, names in self.outcomes.undecided.values()
                ],
            },
            "directories": [
                {"path": one.label, "replicas": len(one.ends), "used": self._used(index), "notes": list(_notes(one))}
                for index, one in enumerate(self.surveys)
            ],
        }

    def lines(self) -> Iterator[str]:
        """Yield a line for each directory and each kind of doubt, and what cannot be known."""
        salvage = self.salvage
        for index, one in enumerate(self.surveys):
            found = f"{one.label}: {counted(len(one.ends), 'replica')}, {self._used(index):,} used"
            yield "; ".join([found, *_notes(one)])
        if complete := salvage.partition_count - len(salvage.doubts):
            yield f"{complete:,} of {counted(salvage.partition_count, 'partition')}: from replicas that were in sync"
        for doubt in Doubt:
            if partitions := self.partitions_with(doubt):
                yield f"{counted(len(partitions), 'partition')} ({_ranges(partitions)}): {doubt.value}"
        if not salvage.is_count_known:
            yield "unknown: the number of partitions. More of them may be missing"
        if salvage.behind:
            names = ", ".join(salvage.behind)
            yield f"the directories are of different moments: the in-sync replicas of {names} lack committed writes"
        elif not salvage.is_comparable:
            yield (
                "unknown: whether the directories are of one moment. Their nodes were not shut down cleanly, and "
                "some partitions have no node in common"
            )
        if _was_restoring(self.surveys):
            yield "a restore was unfinished: the directories may have a part of the old data or of that backup"
        yield from _transaction_lines(self.outcomes)
        last_write = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(salvage.last_write_ms / 1000))
        yield f"last write: {last_write}"
        if not salvage.voters:
            yield "unknown: whether the date of the cluster was ever corrected. If so, times to live are off by as much"
        if not salvage.is_current:
            journals = f"{salvage.journals} of {counted(salvage.voters, 'voter')}" if salvage.voters else "no voter"
            yield f"unknown: whether other nodes accepted writes after that. The journals of {journals} are intact"

    def _used(self, index: int) -> int:
        return list(self.salvage.sources.values()).count(index)


def _was_restoring(surveys: Sequence[Survey]) -> bool:
    tables = [one.membership.table for one in surveys if one.membership and one.membership.table]
    return bool(tables) and max(tables, key=lambda table: table.version).restore.is_unfinished


def _is_complete(salvage: Salvage, surveys: Sequence[Survey]) -> bool:
    return salvage.is_complete and not _was_restoring(surveys)


def _transaction_lines(outcomes: Outcomes) -> Iterator[str]:
    if outcomes.finished or outcomes.aborted:
        yield f"prepared transactions: {len(outcomes.finished):,} finished, {len(outcomes.aborted):,} aborted"
    for coordinator, is_missing, names in outcomes.undecided.values():
        shown = ", ".join(repr(name_text(name)) for name in names)
        why = "is missing" if is_missing else "may lack writes"
        yield (
            f"unknown: whether a transaction on {shown} has committed. "
            f"Its coordinator, partition {coordinator}, {why}. Aborted"
        )


def _notes(survey: Survey) -> Iterator[str]:
    if survey.journal_fault:
        yield survey.journal_fault
    if survey.is_damaged:
        yield "the log is damaged"
    for folder in set_aside_folders(Path(survey.label)):
        yield f"{folder.name} was not read"


def _ranges(numbers: Sequence[int]) -> str:
    """Return ascending numbers as `0-3, 7`."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda item: item[1] - item[0])]
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def back_up_directories(directories: Sequence[Path], path: Path, progress: Progress) -> tuple[Contents, Findings]:
    """Write the best replica of each partition in the data directories to a `destination`.

    Raises:
        ConfigError: a directory is missing or in use, none has a replica, or they belong to several clusters.
        LogError: a log cannot be read.
        BackupError: the backup cannot be written, or would replace a file although it may lack writes or has
            another cluster.
    """
    logging.getLogger("gimmal.node").addHandler(logging.NullHandler())  # its lines describe the start of a node
    with StoppedNodes(directories) as nodes, destination(path) as write:
        progress.begin("read the data directories", "")
        salvage = nodes.choose()
        is_complete = _is_complete(salvage, nodes.surveys)
        if not is_complete and is_replaced(path):
            raise BackupError(
                f"cannot write backup {path}: the file exists, and the new backup may lack writes. Choose another name"
            )
        check_replaced_file(path, salvage.cluster)
        progress.begin("backup", BYTES)
        writer = new_writer(write, salvage.cluster)
        outcomes, done = Outcomes(salvage, nodes.decisions), 0
        for partition, engine, last in nodes.states(salvage, outcomes):
            number = highest_number(engine, last)
            for index, chunk in enumerate(backup_chunks(engine, CHUNK_BYTES, CHUNK_ITEMS)):
                writer.add(partition, index, number, pack_tree(chunk))
            del engine  # before the next directory is read
            done += 1  # noqa: SIM113 - `enumerate` would keep the engine
            progress.update(writer.size_bytes, done / len(salvage.sources))
        # Without any journal, the replicas may have whatever this release can read.
        memberships = [one.membership for one in nodes.surveys if one.membership]
        level = max((one.level for one in memberships), default=version.FEATURE_LEVEL)
        contents = writer.finish(
            now_ms(),
            salvage.partition_count,
            is_consistent=is_complete,
            is_one_instant=is_complete,
            offset_ms=salvage.offset_ms,
            level=max(level, version.OLDEST_LEVEL),
            began_at_first_level=any(one.table and one.table.began_at_first_level for one in memberships),
        )
        return contents, Findings(salvage, nodes.surveys, outcomes)
