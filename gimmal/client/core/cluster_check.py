"""Keeps a client from mixing up two clusters, and decides when it switches to a cluster that was recreated.

A client takes its first table from any seed, and then asks the other seeds for their cluster.

- A seed that has never belonged to the client's cluster, and names another one, is a *conflict*. The client cannot know
  which of both its user means, so it sends no operations until the seeds agree, or the dissenting minority has stopped.
- A node that has belonged to the client's cluster, and now names another one or none, has lost its data or its address.
  The client stays while it is connected to a node of its cluster, and for `CLUSTER_GONE_AFTER_S` afterwards.
- After that, the client follows its seeds to another cluster, because a new client would go there too.

A client with a `cluster_id` (`gimmal.client.core.cluster_id`) knows which cluster is meant. So it has no conflicts,
and it follows its seeds to no other cluster.

Reasons: `docs/explanation/client.md`. Times are monotonic seconds.
"""

import math
from collections.abc import Iterable
from typing import Final

from gimmal.client.parameters import CLUSTER_GONE_AFTER_S
from gimmal.cluster.table import Table

_ASK_EVERY_S: Final = 1.0


class ClusterCheck:
    """What a client knows of the clusters of its nodes. A client that changes its cluster needs a new one.

    - `foreign`: the addresses of nodes whose last message named another cluster, or none.
    - `unchecked`: the seeds that have not named the client's cluster yet. A client with a `cluster_id` checks none.
    - `conflict`: why the client sends no operations, as the text of an error; else empty.
    - `ask_at`: when to call `to_ask` next.
    """

    def __init__(self, seeds: tuple[str, ...], *, has_cluster_id: bool) -> None:
        self.foreign: set[str] = set()
        self.unchecked: set[str] = set() if has_cluster_id else set(seeds)
        self.conflict = ""
        self.ask_at = math.inf
        self._seeds = seeds
        self._other_cluster_by_seed: dict[str, bytes] = {}
        self._disconnected_at: dict[str, float] = {}  # by address; the last `CLUSTER_GONE_AFTER_S` at least

    def on_message(self, address: str, cluster: bytes, ours: bytes) -> bool:
        """Record the cluster that a node has named; return whether it has just been found not to be `ours`."""
        is_new = cluster != ours and address not in self.foreign
        if cluster == ours:
            self.foreign.discard(address)
            self.unchecked.discard(address)
            self._other_cluster_by_seed.pop(address, None)
        else:
            self.foreign.add(address)
            if cluster and address in self.unchecked:
                self._other_cluster_by_seed[address] = cluster
        self.conflict = self._describe_conflict(ours) if self._other_cluster_by_seed else ""
        return is_new

    def _describe_conflict(self, ours: bytes) -> str:
        checked = ", ".join(seed for seed in self._seeds if seed not in self.unchecked)
        others = "; ".join(f"{seed} to {one.hex()}" for seed, one in sorted(self._other_cluster_by_seed.items()))
        return (
            f"the seeds belong to different clusters: {checked} to {ours.hex()}; {others}. Correct the seeds, or start "
            "the node of the wrong cluster with --join and without its data: see gimmal status"
        )

    def ask_soon(self, now: float) -> None:
        """Ask the unchecked seeds with the next tick: the client has a first table, or a new connection."""
        if self.unchecked:
            self.ask_at = now

    def forget_stopped_seeds(self, connected: Iterable[str], now: float) -> None:
        """End a conflict with seeds that are gone, if a majority of all seeds has confirmed this cluster.

        Otherwise the client may be the one that has reached a stray node, while the right cluster is only unreachable.
        """
        others = self._other_cluster_by_seed
        confirmed = set(self._seeds) - self.unchecked - self.foreign
        are_gone = others.keys().isdisjoint([*connected, *self._recently_connected(now)])
        if are_gone and 2 * len(confirmed) > len(self._seeds):
            others.clear()
            self.conflict = ""

    def to_ask(self, connected: list[str], now: float) -> list[str]:
        """Return the nodes to ask for their cluster now. In a conflict these are all: either side may have ended."""
        addresses = [address for address in connected if self.conflict or address in self.unchecked]
        self.ask_at = now + _ASK_EVERY_S if addresses else math.inf
        return addresses

    def awaited(self, table: Table) -> list[str]:
        """Return the seeds whose reply is worth a wait: those without one, if the table is too small to have all."""
        return sorted(self.unchecked - self.foreign) if len(table.nodes) < len(self._seeds) else []

    def on_disconnected(self, address: str, now: float) -> None:
        """Record that the connection to a node has ended."""
        self._disconnected_at = {**self._recently_connected(now), address: now}

    def _recently_connected(self, now: float) -> dict[str, float]:
        return {address: at for address, at in self._disconnected_at.items() if now < at + CLUSTER_GONE_AFTER_S}

    def has_ended(self, address: str, connected: Iterable[str], now: float) -> bool:
        """Return whether a seed at `address` may lead to another cluster, because no node of this one is left."""
        return address in self._seeds and self.foreign.issuperset([*connected, *self._recently_connected(now)])
