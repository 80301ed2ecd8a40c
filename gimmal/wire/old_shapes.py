"""Reads the stored records of earlier releases that have fewer fields than today's.

What any release has stored opens in every later one, so nothing here is ever removed: `docs/contributing/formats.md`.
Each function adds the missing fields to a record, with the values that its release has implied. Today's reader then
checks the result like any other record. An upgrade copies entries and snapshots of the meta group unchanged, so they
also arrive from other nodes.

`gimmal.store.queues.old_commands` has the commands that only old logs contain.
"""

from collections.abc import Sequence
from typing import Any, Final

from gimmal.version import FIRST_LEVEL

FIRST_LOG_FORMAT: Final = 1
FIRST_JOURNAL_FORMAT: Final = 2
FIRST_BACKUP_FORMAT: Final = 1
"""The formats of 0.1.0. They differ from the next ones only in the records below, and in having fewer commands."""


def _completed(fields: Sequence[Any], required: int, *implied: Any) -> tuple[Any, ...]:
    """Return a record with all of `implied` that it lacks. One without its `required` fields stays malformed."""
    return (*fields, *implied[len(fields) - required :]) if len(fields) >= required else tuple(fields)


def journal_identity(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add the starts of the process, and the feature level."""
    return _completed(fields, 2, (), FIRST_LEVEL)


def journal_snapshot(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add the mark of the snapshot's last entry."""
    return _completed(fields, 4, 0)


def meta_state(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add the departed nodes, and the displaced replicas."""
    return _completed(fields, 5, (), ())


def registration(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add whether the node stores its replicas, and its highest feature level."""
    return _completed(fields, 7, False, FIRST_LEVEL)  # noqa: FBT003


def node_row(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add the assigned weight, and the same fields as `registration`."""
    return _completed(fields, 10, -1, False, FIRST_LEVEL)  # noqa: FBT003


def table_settings(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add the version of the last removal of a node, the first number, and the feature level."""
    return _completed(fields, 2, 0, 0, FIRST_LEVEL)


def backup_contents(fields: Sequence[Any]) -> tuple[Any, ...]:
    """Add whether the backup is consistent, the offset of its dates, and its feature level."""
    return _completed(fields, 3, False, 0, FIRST_LEVEL)  # noqa: FBT003
