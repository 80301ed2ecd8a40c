"""Finds the voters of the meta group when their addresses have changed.

The cluster table has the addresses of all nodes, but only a leader can change it, and an election needs the addresses.
So the seeds of a node act as a directory while there is no leader:

    member without a leader  -- FindVoters: its address, and the voters -->  each seed
                             <-- VotersFound: the addresses of those that the seed has heard from --

An address counts for `_VALID_S` after a message has named it, and then overrides the table. So a late or duplicated
message of an earlier process misleads a node for this time at most. A seed passes on only what voters have sent to it
themselves, so nodes cannot keep an old address alive among themselves. Safety needs none of this: a Raft message names
its target, and every other voter ignores it.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from gimmal.cluster.table import FENCED
from gimmal.node.control.meta_member import MetaMember
from gimmal.node.control.voter_contact import VoterContact
from gimmal.wire.peer_messages import BLANK, FindVoters, ToPeer, VotersFound

_ASK_EVERY_S: Final = 1.0
_VALID_S: Final = 3.0


class _Voters(NamedTuple):
    """The voters in a log that ends with this term and index. Later logs compare as greater."""

    last_term: int
    last_index: int
    voters: tuple[str, ...]


_NO_VOTERS: Final = _Voters(0, 0, ())


class VoterSearch:
    """The addresses that voters have now, as one node knows them. `peer` is its own address.

    `contact` has the messages of the voters themselves. `leaderless_since` is the time since when the node has known no
    leader; infinity while it knows one.
    """

    def __init__(self, meta: MetaMember, peer: str, seeds: Sequence[str], now: float) -> None:
        self.contact = VoterContact(meta.voter)
        self.leaderless_since = math.inf
        self._meta = meta
        self._peer = peer
        self._seeds = tuple(seed for seed in seeds if seed != peer)
        self._reported = VoterContact(meta.voter)  # by seeds
        self._voters_heard = _NO_VOTERS
        self._asks_at = now + _ASK_EVERY_S
        self._now = now
        self._outbox: list[ToPeer] = []

    def address_of(self, voter: str) -> str:
        """Return the address of a voter by a recent message; empty if there was none."""
        since = self._now - _VALID_S
        return self.contact.address_of(voter, since) or self._reported.address_of(voter, since)

    def contacts(self) -> list[str]:
        """Return the addresses of voters that were heard since this node last knew a leader. They know the next one."""
        return self.contact.addresses(self.leaderless_since - _VALID_S)

    def voters(self) -> tuple[str, ...]:
        """Return the voters by the latest log that this node knows of. Its own may end before they were replaced."""
        return max(self._own_voters(), self._voters_heard).voters

    def last_index(self) -> int:
        """Return the last index of the log from which `voters` are."""
        return max(self._own_voters(), self._voters_heard).last_index

    def _own_voters(self) -> _Voters:
        log = self._meta.group.raft.log
        return _Voters(log.last_term, log.last_index, log.configuration.voters)

    # -- in ---------------------------------------------------------------------------------------------------------

    def on_find(self, message: FindVoters, now: float) -> None:
        """Store the address of the sender, and reply with those of the voters that it looks for."""
        self.contact.on_heard(message.voter, message.peer, now)
        self._voters_heard = max(self._voters_heard, _Voters(message.last_term, message.last_index, message.voters))
        others = [voter for voter in message.voters if voter != message.voter]
        known = {voter: self.contact.address_of(voter, now - _VALID_S) for voter in others}
        if self._meta.voter in known:
            known[self._meta.voter] = self._peer
        found = tuple((voter, peer) for voter, peer in known.items() if peer)
        if found:
            self._outbox.append((message.peer, VotersFound(*BLANK, found)))

    def on_found(self, message: VotersFound, now: float) -> None:
        """Store the addresses that a seed reports."""
        for voter, peer in message.addresses:
            self._reported.on_heard(voter, peer, now)

    # -- time, out --------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when to call `tick` at the latest. With a leader, the calls for heartbeats are frequent enough."""
        return self._asks_at if self.leaderless_since < math.inf else math.inf

    def tick(self, now: float, *, has_leader: bool) -> None:
        """Let addresses expire, and ask the seeds if it is time."""
        self._now = now
        if has_leader:
            self.leaderless_since = math.inf
        elif self.leaderless_since == math.inf:
            self.leaderless_since, self._asks_at = now, now + _ASK_EVERY_S  # most elections end sooner
        if now < self._asks_at:
            return
        self._asks_at = now + _ASK_EVERY_S
        if has_leader:
            self._voters_heard = _NO_VOTERS
        if self._meta.role != "none" and (not has_leader or self._misses_nodes()):
            own = self._own_voters()
            self._outbox += [(seed, FindVoters(*BLANK, self._peer, self._meta.voter, *own)) for seed in self._seeds]

    def _misses_nodes(self) -> bool:
        """Return whether this leader has fenced nodes. One may be a seed that has no seeds itself, and looks for it."""
        table = self._meta.group.table
        return self._meta.is_leader and table is not None and any(row.status == FENCED for row in table.nodes)

    def drain(self) -> list[ToPeer]:
        """Return and clear the (peer address, message) pairs to be sent."""
        outbox, self._outbox = self._outbox, []
        return outbox
