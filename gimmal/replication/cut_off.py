"""Decides when a leader gives up a partition, because it is cut off from the followers.

A leader may be able to reach the meta group, but too few followers to commit. The meta group does not fence this
leader, because its heartbeats still arrive. The leader cannot remove the followers from the ISR either, because the ISR
must keep its minimal size. The partition would therefore stall unless the leader itself transfers the leadership.

A transfer does not help if the fault is on the followers' side. If nothing has committed since the last transfer, the
leader therefore waits longer before each further transfer. Rules and reasons: `docs/internals/replication.md`.
"""

from collections.abc import Iterable
from typing import NamedTuple

from gimmal.replication.parameters import TRANSFER_AGAIN_AFTER_S
from gimmal.replication.replica import Replica
from gimmal.types import Incarnation


class _LastTransfer(NamedTuple):
    """The last time that this node gave up the leadership of a partition, because it could not reach the followers.

    That happened at the time `at_s` and the commit position `commit`. If nothing commits afterwards, the node waits for
    `wait_s` before it gives up the same partition again.
    """

    commit: int
    at_s: float
    wait_s: float


class CutOffLeaders:
    """Tracks which followers have stopped replying to this node, and which leaderships it therefore gives up."""

    def __init__(self) -> None:
        self._silent_followers: list[Incarnation] = []
        # Cleared when any of these followers replies or is removed.
        self._silent_followers_at_last_transfer: list[Incarnation] = []
        self._should_look_for_transfers = False
        self._last_transfers: dict[int, _LastTransfer] = {}  # by partition

    @property
    def has_given_up(self) -> bool:
        """Whether this node has given up a leadership, and the followers that caused this are all still silent.

        While this is true, the meta group moves no leadership to this node.
        """
        return bool(self._silent_followers_at_last_transfer)

    def on_checked(self, silent: list[Incarnation]) -> None:
        """Record which followers are *silent* now: they owe an acknowledgement, and have stopped making progress."""
        self._silent_followers, self._should_look_for_transfers = silent, bool(silent)

    def on_heard(self, member: Incarnation) -> None:
        """Record that a follower acknowledges in time again, or no longer follows this node."""
        self._silent_followers = [other for other in self._silent_followers if other != member]
        if member in self._silent_followers_at_last_transfer:
            self._silent_followers_at_last_transfer = []

    def is_stalled(self, replica: Replica) -> bool:
        """Return whether a replica is the leader, and cannot commit because it has to wait for a silent follower.

        A leader waits for the followers in its ISR, and for those that it has asked the meta group to add to the ISR.
        """
        leader_state = replica.leader_state
        return leader_state is not None and any(
            one.member in self._silent_followers for one in leader_state.required_acks
        )

    def take(self, replicas: Iterable[Replica], now_s: float) -> list[tuple[Replica, str]]:
        """Return (replica, name of the next leader) for each leadership that should be transferred now.

        Only the first call after each `on_checked` returns any transfers.
        """
        found: list[tuple[Replica, str]] = []
        if not self._should_look_for_transfers:
            return found
        self._should_look_for_transfers = False
        for replica in replicas:
            target = self._successor(replica)
            if not target:
                continue
            last, wait_s = self._last_transfers.get(replica.partition), TRANSFER_AGAIN_AFTER_S
            if last is not None and last.commit >= replica.commit:  # nothing has committed since the last transfer
                if now_s < last.at_s + last.wait_s:
                    continue
                wait_s = 2 * last.wait_s
            self._last_transfers[replica.partition] = _LastTransfer(replica.commit, now_s, wait_s)
            self._silent_followers_at_last_transfer = self._silent_followers.copy()
            found.append((replica, target))
        return found

    def _successor(self, replica: Replica) -> str:
        """Return the name of the in-sync follower that should take over, or "" if this node should remain the leader.

        A transfer is useful only if this leader reaches too few replicas to commit, and the other replicas are enough
        to commit without this node.
        """
        leader_state = replica.leader_state
        if leader_state is None:
            return ""
        view = leader_state.view
        live = [one.member for one in leader_state.followers if one.member in view.assigned and not one.has_diverged]
        silent = [member for member in live if member in self._silent_followers]
        if 1 + len(live) - len(silent) >= view.min_in_sync or len(live) < view.min_in_sync:
            return ""
        # Choose the next name in alphabetical order, so that repeated transfers try each replica. With four replicas or
        # more, a follower that replies to this node may be able to reach all the others.
        names = sorted([member.name for member in live if member in view.in_sync])
        later = [name for name in names if name > replica.me.name]
        return (later or names or [""])[0]
