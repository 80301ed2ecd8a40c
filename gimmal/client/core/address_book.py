"""Decides at which address a client reaches each node: the one that the node advertises, or one of the seeds.

Behind a port of Docker, `kubectl port-forward` or `ssh -L`, the advertised address leads nowhere, or to another
process. A *check* finds that out. It asks the seeds which nodes they are, and then asks the same at the advertised
addresses of these nodes. A node that replies only at a seed is *forwarded*: the client uses that seed for it.

- The first check begins soon after the first table. Later ones accompany the requests for a table, because a wrong
  address has the same symptoms as an old table. A client whose seeds are all advertised addresses needs no check.
- An advertised address that works is the first choice, because a seed may be a load balancer. So the client tries it
  again once a minute, and whenever the seed is silent.
- A node that replies nowhere keeps its address, at which it will probably return.

A wrong choice only costs time, because nodes refuse what is meant for another cluster or leader. Times are monotonic
seconds. Reasons: `docs/explanation/client.md#forwarded-ports`.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from gimmal.cluster.table import NodeRow, Table, with_localhost
from gimmal.errors import ConfigError

_FIRST_CHECK_AFTER_S: Final = 0.1
_PAUSE_S: Final = 0.25
_PAUSE_IF_DIRECT_S: Final = 5.0
"""Between checks while no node is forwarded, so that the clients of a load balancer add little work to a failover."""
_WAIT_MIN_S: Final = 0.1
_WAIT_MAX_S: Final = 1.0
_ROUND_TRIPS: Final = 6
"""An advertised address gets the time for a lookup, an encrypted connection and a request."""
_TRIAL_S: Final = 5.0
_TRIAL_EVERY_S: Final = 60.0
"""In between, the advertised address of a forwarded node has no socket, which would retry several times a second."""


def choose_address(name: str, advertised: str, seeds: Iterable[str], node_at: Mapping[str, str]) -> str:
    """Return the first address at which a node has replied, else the advertised one. `node_at` has the replies."""
    return next((address for address in (advertised, *seeds) if node_at.get(address) == name), advertised)


def advice_for_unreachable(names: Iterable[str]) -> str:
    """Return what to do about nodes that the cluster counts as alive, but that the client does not reach."""
    return f"no address leads to {', '.join(names)} from here: if you forward ports, add a seed for each node"


class AddressBook:
    """The addresses of the nodes for one client. Any thread may call `address_of`, and read the attributes.

    - `network`: the named address set that the client uses. Without a choice of the user, the first table sets it.
    - `forwarded`: the seed of each forwarded node, by name. It is replaced, never changed.
    - `on_trial`: the advertised addresses of forwarded nodes that need a connection, because they are tried again.
    - `due_at`: when to call `tick` next.
    """

    def __init__(self, seeds: Iterable[str], network: str | None) -> None:
        self.seeds = tuple(dict.fromkeys(seeds))
        self.network = network
        self.forwarded: dict[str, str] = {}
        self.on_trial: tuple[str, ...] = ()
        self.due_at = math.inf
        self._cluster = b""
        self._advertised: dict[str, str] = {}  # by name; empty for a node without an address in the network
        self._candidates: list[str] = []  # the seeds that may be forwarded ports
        self._suspects_loopback = False
        self._has_connected: set[str] = set()
        # The current check:
        self._began_at = -math.inf
        self._check_count = 0
        self._unasked: set[str] = set()  # addresses that are asked as soon as they are connected
        self._asked_at: dict[str, float] = {}  # those whose reply is missing
        self._node_at: dict[str, str] = {}  # the name in each reply; empty for a process outside the cluster
        # Timers:
        self._check_at = math.inf
        self._decide_at = math.inf  # the end of the wait for advertised addresses
        self._give_up_at = math.inf  # the end of the wait for seeds
        self._trial_changes_at = math.inf
        self._is_trial = True

    def address_of(self, node: NodeRow) -> str:
        """Return the address for all requests to a node; empty if it has none."""
        return self.forwarded.get(node.name) or self._advertised_by(node)

    def _advertised_by(self, node: NodeRow) -> str:
        addresses = node.addresses(self.network or "")
        return addresses.client if addresses is not None else ""

    @property
    def is_undecided(self) -> bool:
        """Whether a check is planned or has not ended."""
        return self._check_at < math.inf or self.is_checking

    @property
    def is_checking(self) -> bool:
        """Whether a check may be about to change an address."""
        if self._decide_at < math.inf:
            return True
        # The seeds of a new client may still be connecting. Later, one without a connection is not worth a wait.
        connecting = self._unasked if self._check_count == 1 and self.forwarded else ()
        is_awaited = bool(self._asked_at) or any(seed in connecting for seed in self._candidates)
        return is_awaited and self._give_up_at < math.inf

    # -- tables ---------------------------------------------------------------------------------------------------

    def adopt(self, table: Table, now: float) -> None:
        """Take the advertised addresses from a table. Raises ConfigError if no node is in the client's network."""
        if not self._cluster:
            self.network = self._choose_network(table)
        advertised = {node.name: self._advertised_by(node) for node in table.nodes}
        if (table.cluster, advertised) != (self._cluster, self._advertised):
            self._cluster, self._advertised = table.cluster, advertised
            self._has_connected.intersection_update(advertised.values())
            self._find_candidates()
            self._schedule_check(now + _FIRST_CHECK_AFTER_S)

    def _choose_network(self, table: Table) -> str:
        known = list(dict.fromkeys(name for row in table.nodes for name, _ in row.networks))
        if self.network is not None:
            if self.network not in known:
                raise ConfigError(f"no node has an address in network {self.network!r}; known: {', '.join(known)}")
            return self.network
        for row in table.nodes:
            for name, addresses in row.networks:
                if addresses.is_seed(self.seeds):
                    return name
        return known[0]

    def _find_candidates(self) -> None:
        trusted = {with_localhost(address) for address in self._advertised.values()}
        if self._suspects_loopback:
            trusted = {address for address in trusted if not address.startswith("localhost:")}
        in_use = self.forwarded.values()
        self._candidates = [seed for seed in self.seeds if with_localhost(seed) not in trusted or seed in in_use]

    # -- checks ---------------------------------------------------------------------------------------------------

    def on_wrong_node(self) -> None:
        """Note that a node has refused a partition which it should lead, although it has the client's table.

        A tunnel to one node may have the port on loopback that another one advertises, so the checks now include such
        seeds. Names that lead to the wrong node are looked up again instead: see `gimmal.client.net.sockets`.
        """
        if not self._suspects_loopback:
            self._suspects_loopback = True
            self._find_candidates()

    def request_check(self, now: float) -> None:
        """Begin a check with the next tick, unless the last one is recent."""
        is_direct = not self.forwarded and any(self._node_at.values())
        if now >= self._began_at + (_PAUSE_IF_DIRECT_S if is_direct else _PAUSE_S) and self._decide_at == math.inf:
            self._schedule_check(now)

    def _schedule_check(self, at: float) -> None:
        if self._candidates:
            self._check_at = min(self._check_at, at)
            self.due_at = min(self.due_at, at)

    def on_connected(self, address: str, now: float) -> None:
        """Ask a new connection which node it is, if that matters."""
        self._has_connected.add(address)
        if address in self._unasked or address in self.on_trial or (self._check_count and address in self._candidates):
            self._unasked.add(address)
            self.due_at = now

    def on_disconnected(self, address: str) -> None:
        """Repeat an unanswered request over the next connection."""
        if self._asked_at.pop(address, None) is not None:
            self._unasked.add(address)

    def on_reply(self, address: str, cluster: bytes, name: str, now: float) -> None:
        """Record which node has replied at an address. Call `tick` afterwards."""
        round_trip_s = now - self._asked_at.pop(address, now)
        name = self._node_at[address] = name if cluster == self._cluster else ""
        advertised = self._advertised.get(name)
        if advertised and advertised not in self._node_at and name not in self.forwarded:
            if advertised not in self._asked_at:
                self._unasked.add(advertised)
            # After a restart of the node, a load balancer may just be the first to reconnect.
            wait_s = _WAIT_MAX_S if advertised in self._has_connected else _WAIT_MIN_S + _ROUND_TRIPS * round_trip_s
            self._decide_at = now + min(wait_s, _WAIT_MAX_S)

    def tick(self, connected: Collection[str], now: float) -> list[str]:
        """Update `forwarded` and `on_trial`. Return the addresses to ask for their node's name now."""
        if self._give_up_at <= now:
            self._give_up_at = math.inf
        if self._trial_changes_at <= now:
            self._is_trial, self._trial_changes_at = not self._is_trial, math.inf
        if self._decide_at <= now or not self._awaits_advertised():
            self._decide_at = math.inf
            self._decide(now)
        if self._check_at <= now:
            self._begin_check(now)
        addresses = sorted(self._unasked.intersection(connected))
        self._unasked.difference_update(addresses)
        self._asked_at.update(dict.fromkeys(addresses, now))
        self.due_at = min(self._check_at, self._decide_at, self._give_up_at, self._trial_changes_at)
        return addresses

    def _begin_check(self, now: float) -> None:
        self._began_at, self._check_at = now, math.inf
        self._check_count += 1
        if self._give_up_at == math.inf or all(seed in self._node_at for seed in self._candidates):
            self._give_up_at = now + _WAIT_MAX_S  # else a silent seed would postpone it with each check
        self._unasked, self._asked_at, self._node_at = {*self._candidates, *self.on_trial}, {}, {}

    def _awaits_advertised(self) -> bool:
        """Return whether a node that is not forwarded has replied at a seed, but nobody at its own address."""
        addresses = [self._advertised.get(name) for name in self._node_at.values() if name not in self.forwarded]
        return self._decide_at < math.inf and any(address and address not in self._node_at for address in addresses)

    def _decide(self, now: float) -> None:
        """Choose the addresses by the replies so far. A node without one counts as being where it was."""
        node_at = {seed: name for name, seed in self.forwarded.items() if name not in self._node_at.values()}
        node_at |= {address: name for address, name in self._node_at.items() if name}
        forwarded = {}
        for name, advertised in self._advertised.items():
            seed = self.forwarded.get(name, "")
            if seed in self._asked_at and self._give_up_at < math.inf:  # else two seeds of a node would take turns
                node_at.setdefault(seed, name)
            address = choose_address(name, advertised, [seed, *self._candidates], node_at)
            if address != advertised:
                forwarded[name] = address
        if forwarded and not self.forwarded:  # the addresses of the other nodes may lead to another cluster too
            self._unasked.update(set(self._advertised.values()).difference(self._node_at, self._asked_at))
        if forwarded != self.forwarded:
            self.forwarded = forwarded
        self._plan_trials(now)

    def _plan_trials(self, now: float) -> None:
        if not self.forwarded:
            self._is_trial, self._trial_changes_at = True, math.inf
        elif self._trial_changes_at == math.inf:
            self._trial_changes_at = now + (_TRIAL_S if self._is_trial else _TRIAL_EVERY_S)
        on_trial = []
        for name, seed in self.forwarded.items():
            advertised = self._advertised[name]
            is_late = self._give_up_at == math.inf or advertised in self.on_trial
            if advertised and (self._is_trial or (is_late and self._node_at.get(seed) != name)):
                on_trial.append(advertised)
        self.on_trial = tuple(on_trial)
