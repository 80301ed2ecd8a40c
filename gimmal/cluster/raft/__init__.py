"""Raft without I/O, for any kind of command (Ongaro and Ousterhout, 2014; Ongaro's thesis).

Start with `machine`, which has elections and the follower. `leadership` is the state of a leader and its view of each
follower. `log`, `configuration` and `quorum` are the data and the arithmetic, `raft_log` tracks what is committed and
saved, and `journal` is the file format.
"""

from gimmal.cluster.raft.configuration import NO_MEMBERS, Configuration, is_safe_change, read_configuration
from gimmal.cluster.raft.events import (
    BecameLeader,
    Committed,
    Event,
    FollowerDiverged,
    FollowerLostEntries,
    HardState,
    Installed,
    JournalFault,
    SecondLeader,
    SteppedDown,
    Unsaved,
)
from gimmal.cluster.raft.journal import Identity, Journal, JournalCorrupt, Save, read_journal, rewritten, save_of
from gimmal.cluster.raft.log import COMMAND, CONFIGURATION, EMPTY, NOOP, Entry, Log, Snapshot, Stored
from gimmal.cluster.raft.machine import Raft, Role
from gimmal.cluster.raft.parameters import RaftParameters

__all__ = [
    "COMMAND",
    "CONFIGURATION",
    "EMPTY",
    "NOOP",
    "NO_MEMBERS",
    "BecameLeader",
    "Committed",
    "Configuration",
    "Entry",
    "Event",
    "FollowerDiverged",
    "FollowerLostEntries",
    "HardState",
    "Identity",
    "Installed",
    "Journal",
    "JournalCorrupt",
    "JournalFault",
    "Log",
    "Raft",
    "RaftParameters",
    "Role",
    "Save",
    "SecondLeader",
    "Snapshot",
    "SteppedDown",
    "Stored",
    "Unsaved",
    "is_safe_change",
    "read_configuration",
    "read_journal",
    "rewritten",
    "save_of",
]
