"""The voters and learners of a Raft group, and the changes that are safe.

A configuration is a log entry and takes effect when it is appended: a node uses the latest one in its log, committed or
not. So two successive configurations can be in force on different nodes, and their quorums must share a voter. There
are two ways to ensure that (Ongaro's thesis, sections 4.1 and 4.3):

- They differ in at most one voter.
- One of them is *joint*: it has the old and the new voters, and its quorum is a majority of each of the two sets.

Learners replicate the log and do not vote, so any number of them may change at once.
"""

from typing import Any, Final, NamedTuple

from gimmal.wire import limits
from gimmal.wire.schema import NAME


class Configuration(NamedTuple):
    """The voter ids of the voters and learners. No id is in both."""

    voters: tuple[str, ...]
    learners: tuple[str, ...]
    # Of a joint configuration: those of `voters` that are only new voters, and those that are only old ones.
    adding: tuple[str, ...] = ()
    removing: tuple[str, ...] = ()

    @property
    def members(self) -> tuple[str, ...]:
        """All members that replicate the log."""
        return (*self.voters, *self.learners)

    @property
    def is_joint(self) -> bool:
        """Whether the group is between two sets of voters."""
        return bool(self.adding or self.removing)

    @property
    def electorates(self) -> tuple[tuple[str, ...], ...]:
        """The sets of voters in each of which a decision needs a majority: the old and the new ones, or just one."""
        if not self.is_joint:
            return (self.voters,)
        return (_without(self.voters, self.adding), _without(self.voters, self.removing))

    def towards(self, target: "Configuration") -> "Configuration":
        """Return `target` if it can follow this configuration directly, or else the joint one that leads to it."""
        adding, removing = _without(target.voters, self.voters), _without(self.voters, target.voters)
        if len(adding) + len(removing) <= 1:
            return target
        return Configuration((*self.voters, *adding), target.learners, adding, removing)

    def completed(self) -> "Configuration":
        """Return the configuration that follows a joint one."""
        return Configuration(_without(self.voters, self.removing), self.learners)

    def to_wire(self) -> tuple[Any, ...]:
        """Return the tree for a message or a journal. Only a joint configuration has all fields."""
        return tuple(self) if self.is_joint else (self.voters, self.learners)


NO_MEMBERS: Final = Configuration((), ())
"""The configuration of a node that does not know a group yet. It never starts an election."""


def read_configuration(tree: Any) -> Configuration:
    """Return the configuration in a tree from the wire or a journal.

    Raises:
        ValueError, TypeError: the tree is not a valid configuration.
    """
    configuration = Configuration(*map(tuple, tree))
    names = configuration.members
    if len(names) > limits.VOTERS_MAX:
        raise ValueError(f"a configuration must have at most {limits.VOTERS_MAX} members")
    if not all(NAME.accepts(name) and name for name in names) or len(dict.fromkeys(names)) != len(names):
        raise ValueError("the members of a configuration must be distinct names")
    changing = (*configuration.adding, *configuration.removing)
    if changing and sorted(changing) != sorted(voter for voter in configuration.voters if voter in changing):
        raise ValueError("a joint configuration must add and remove distinct voters")
    if changing and not all(configuration.electorates):
        raise ValueError("a joint configuration must have old and new voters")
    return configuration


def is_safe_change(before: Configuration, after: Configuration) -> bool:
    """Return whether one configuration may follow another: each quorum of one shares a voter with each of the other.

    The promotion of a learner to voter counts as one change. Changes of learners do not count.
    """
    if after == before or not all(after.electorates):
        return False
    if before.is_joint:
        return after == before.completed()
    if after.is_joint:
        return before.voters == _without(after.voters, after.adding)
    return len({*before.voters} ^ {*after.voters}) <= 1


def _without(voters: tuple[str, ...], removed: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(voter for voter in voters if voter not in removed)
