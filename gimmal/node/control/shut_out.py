"""Warns operators of nodes that store data of this cluster, but that the meta group refuses to register.

Such a node is *shut out*, usually because another process has taken its name. The cluster sends everything for that
name to the other process. So no leader compares the logs of the node with its own, and none can notice that it lacks
confirmed writes. The requests to register are the only sign of these replicas. A node is also shut out if the meta
group has forgotten its last incarnation, as after a voter's journal was replaced by an old copy. If it could register,
a leader might truncate its last confirmed writes as uncommitted.

The leader of the meta group cannot tell from a request whether the replicas have such writes, so it reports each of
these nodes. It stores nothing: the nodes repeat their requests, and the next leader learns of them in the same way.
"""

from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from gimmal.cluster.meta.commands import (
    Registration,
    Restored,
    has_forgotten,
    read_registration,
    read_restored,
    registration_conflict,
)
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import FENCED, NodeRow
from gimmal.types import Command

REPORTED_AFTER_S: Final = 5.0
"""A shorter refusal is normal: a failed node that had the name or an address is not fenced yet."""

FORGOTTEN_AFTER_S: Final = 5.0
"""A refused node repeats its request once a second, so several may be lost."""

_REMOVALS_WAIT_S: Final = 3600.0
"""After the last request of a node whose run is forgotten. An operator may stop it meanwhile, to copy its data."""


class _Refusal(NamedTuple):
    text: str
    first_at: float
    last_at: float


class ShutOutNodes:
    """The nodes with stored replicas that this member of the meta group has refused recently, as its leader."""

    def __init__(self) -> None:
        self._refusal_by_peer: dict[str, _Refusal] = {}
        self._removals_wait_until = -inf

    def on_register(self, state: MetaState, command: Command, now: float) -> str:
        """Note the REGISTER of a node with stored replicas. Return why it is shut out, and what to do; else empty."""
        member, restored = read_registration(command[1]), read_restored(command)
        peer, is_run_forgotten = member.peer, has_forgotten(state, member.name, restored)
        text = _forgotten_run_text(member) if is_run_forgotten else _conflict_text(state.nodes, member, restored)
        if is_run_forgotten:
            self._removals_wait_until = now + _REMOVALS_WAIT_S
        self._refusal_by_peer = self._recent(now)
        earlier = self._refusal_by_peer.get(peer)
        if text:
            first_at = now if earlier is None else earlier.first_at
            self._refusal_by_peer[peer] = _Refusal(text, first_at, now)
        elif earlier is not None:
            del self._refusal_by_peer[peer]
        return text

    def report(self, now: float) -> str:
        """Return a text for operators about the node that has been shut out for longest; empty if there is none."""
        texts = [one.text for one in self._recent(now).values() if one.last_at - one.first_at >= REPORTED_AFTER_S]
        if len(texts) > 1:  # all texts together could be too long for a status
            return f"{len(texts)} nodes are shut out. The first: {texts[0]}"
        return texts[0] if texts else ""

    def delays_removal(self, row: NodeRow, now: float) -> bool:
        """Return whether a node has to stay in the table. A removal that an operator has requested is not delayed.

        After any removal, a forgotten run can pass for that of a removed node.
        """
        return row.effective_weight > 0 and now < self._removals_wait_until

    def _recent(self, now: float) -> dict[str, _Refusal]:
        return {peer: one for peer, one in self._refusal_by_peer.items() if now - one.last_at < FORGOTTEN_AFTER_S}


def _forgotten_run_text(member: Registration) -> str:
    return (
        f"node {member.name} is shut out, because the meta group has forgotten its last run. A voter probably uses an "
        f"old copy of its data directory. Keep the data directory at {member.peer}, which may have confirmed writes "
        "that the cluster lacks. See docs/how-to/recovery.md#replicas-have-diverged"
    )


def _conflict_text(nodes: Mapping[str, NodeRow], member: Registration, restored: Restored) -> str:
    known = nodes.get(member.name)
    if known is not None and known.uuid == member.uuid:
        return ""  # this process is registered, and only repeats its request
    if known is None or known.status == FENCED:
        reason = registration_conflict(nodes, member, restored)
    elif known.uuid in dict(restored.starts):
        return ""  # the registered process has written this directory, so the cluster knows its writes
    else:
        reason = (
            f"another process, at {known.peer}, has its name; stop that process. If it has replaced this node on "
            f"purpose, stop the node at {member.peer} instead"
        )
    return reason and (
        f"node {member.name} at {member.peer} is shut out, and its replicas may have confirmed writes that the "
        f"cluster lacks: {reason}. Keep the data directory at {member.peer}. When that node has registered, the "
        "cluster uses its replicas, or reports that they have diverged. See docs/how-to/recovery.md"
    )
