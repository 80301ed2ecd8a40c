"""The voters and learners of a Raft group, and the changes that are safe.

A configuration is a log entry and takes effect when it is appended: a node uses the latest one in its log, committed or
not. Successive configurations differ in at most one voter, so their majorities always share a voter (Ongaro's thesis,
section 4.1).

Learners replicate the log and do not vote, so any number of them may change at once.
"""

from typing import Any, Final, NamedTuple

from gimmal.wire import limits
from gimmal.wire.schema import NAME


class Configuration(NamedTuple):
    """The voter ids of the voters and learners. No id is in both."""

    voters: tuple[str, ...]
    learners: tuple[str, ...]

    @property
    def members(self) -> tuple[str, ...]:
        """All members that replicate the log."""
        return (*self.voters, *self.learners)


NO_MEMBERS: Final = Configuration((), ())
"""The configuration of a node that does not know a group yet. It never starts an election."""


def read_configuration(tree: Any) -> Configuration:
    """Return the configuration in a tree from the wire or a journal.

    Raises:
        ValueError, TypeError: the tree is not a valid configuration.
    """
    voters, learners = tree
    names = (*voters, *learners)
    if len(names) > limits.VOTERS_MAX:
        raise ValueError(f"a configuration must have at most {limits.VOTERS_MAX} members")
    if not all(NAME.accepts(name) and name for name in names) or len(dict.fromkeys(names)) != len(names):
        raise ValueError("the members of a configuration must be distinct names")
    return Configuration(tuple(voters), tuple(learners))


def is_single_change(before: Configuration, after: Configuration) -> bool:
    """Return whether the change is safe: it adds or removes at most one voter, and leaves at least one.

    The promotion of a learner to voter counts as one change. Changes of learners do not count.
    """
    added = [voter for voter in after.voters if voter not in before.voters]
    removed = [voter for voter in before.voters if voter not in after.voters]
    return after != before and len(added) + len(removed) <= 1 and bool(after.voters)
