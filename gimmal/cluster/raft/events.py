"""The events that Raft returns to its caller, in order, and the data that the caller must make durable."""

from typing import NamedTuple, TypeAlias

from gimmal.cluster.raft.log import Entry, Snapshot


class Committed(NamedTuple):
    """Entry `index` is committed. Returned once for each entry after the snapshot, in order; again after a restart."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    entry: Entry


class Installed(NamedTuple):
    """The state machine must be replaced by this snapshot. No `Committed` follows for entries up to it."""

    snapshot: Snapshot


class BecameLeader(NamedTuple):
    """This node has become the leader of `term`."""

    term: int


class SteppedDown(NamedTuple):
    """This node is no longer the leader of `term`. Its uncommitted proposals may still commit, or be lost."""

    term: int


class FollowerLostEntries(NamedTuple):
    """A follower has acknowledged entry `acknowledged`, and lacks it now. The leader sends the entries again."""

    voter: str
    acknowledged: int


class FollowerDiverged(NamedTuple):
    """A follower has committed entry `committed`, which this leader lacks. The follower keeps its log.

    Raft excludes this, unless a voter that has elected this leader had lost a part of its journal.
    """

    voter: str
    committed: int


class SecondLeader(NamedTuple):
    """`voter` leads a term that has another leader. This member ignores it.

    Raft excludes this, unless a voter has lost a part of its journal.
    """

    voter: str
    term: int


JournalFault: TypeAlias = FollowerLostEntries | FollowerDiverged | SecondLeader
"""What shows that the journal of a voter has gone back."""

Event: TypeAlias = Committed | Installed | BecameLeader | SteppedDown | JournalFault


class HardState(NamedTuple):
    """The latest term that a node has seen, and its vote in that term."""

    term: int
    vote: str | None


class Unsaved(NamedTuple):
    """The data that is not durable yet.

    - `hard_state`: None if it has not changed.
    - `snapshot`: None if it has not changed. Otherwise it replaces all stored data; `hard_state` is then set, and
      `entries` are all entries after the snapshot.
    - `entries`: start at `first_index`, and replace all stored entries from there on.
    """

    hard_state: HardState | None
    snapshot: Snapshot | None
    first_index: int
    entries: tuple[Entry, ...]
