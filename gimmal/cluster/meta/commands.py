"""The commands of the meta group, as tuples `(code, *arguments)` on the wire and in the log."""

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, NamedTuple

from gimmal.cluster.table import (
    COMPLETE,
    DAMAGED,
    REBALANCE_ALL,
    REBALANCE_NONE,
    REBALANCE_REPAIRS,
    Addresses,
    NodeRow,
)
from gimmal.hashing import SLOTS, WEIGHT_MAX, check_partitions
from gimmal.wire import checks, limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import rows_of
from gimmal.wire.peer_messages import TRANSFERS
from gimmal.wire.schema import INDEX, NATURAL, UUID

BOOTSTRAP: Final = 1
"""(cluster id, copies, on total loss, registrations, holders): creates the cluster, as the first entry.

`holders` has, for each partition, the indexes of its nodes in `registrations`, leader first.

The log has the whole placement, so that it does not depend on the version of the planner."""

REGISTER: Final = 2
"""(registration), or (registration, restored) of a node that stores its replicas. Returns the incarnation.

`restored` has the fields of `Restored`."""

FENCE: Final = 3
"""(name, incarnation, name, incarnation, ...): one node, or several that have failed together"""

UNFENCE: Final = 4
"""(name, incarnation)"""

ALTER_ISR: Final = 5
"""(name, incarnation, request number, changes). Returns the number of changed ISRs.

Each change is (partition, epoch, version, ISR), with the epoch and version of the row that the leader saw."""

TRANSFER_LEADERSHIP: Final = 6
"""As ALTER_ISR, with changes (partition, epoch, version, new leader). Both kinds share the numbers of their leader."""

RECOVER: Final = 7
"""(version of the table), for operators: accept the loss of partitions that were lost or waited for replicas then.

They continue with the returned replica that has the greatest end, or start empty if there is none. Partitions that are
lost later, or have no live replica now, need another RECOVER."""

UNSAFE_ELECT: Final = 8
"""(partition, name), for operators: elect a replica that may lack acknowledged writes (an unclean election)"""

REASSIGN: Final = 9
"""(changes): moves replicas. Returns the number of changed partitions.

Each change is (partition, version, names): the version of the row seen, and the nodes that should have a replica."""

SET_WEIGHT: Final = 10
"""(name, weight, whether fewer replicas are accepted), for operators: -1 restores the registered weight.

A node with weight 0 loses its replicas."""

SET_REPLICATION_FACTOR: Final = 11
SET_REBALANCING: Final = 12
REMOVE_NODE: Final = 13
"""(name, incarnation): removes the row of a node that has left for good."""

ELECT_UNSYNCED: Final = 14
"""(version of the table): continue partitions without the writes that were not synced when their nodes lost power.

These are partitions that have not changed since that version, and of which more than half of the replicas are back."""

NAMES: Final = {
    BOOTSTRAP: "bootstrap",
    REGISTER: "register",
    FENCE: "fence",
    UNFENCE: "unfence",
    ALTER_ISR: "alter ISR",
    TRANSFER_LEADERSHIP: "transfer leadership",
    RECOVER: "recover",
    UNSAFE_ELECT: "unsafe elect",
    REASSIGN: "reassign",
    SET_WEIGHT: "set weight",
    SET_REPLICATION_FACTOR: "set replication factor",
    SET_REBALANCING: "set rebalancing",
    REMOVE_NODE: "remove node",
    ELECT_UNSYNCED: "elect unsynced",
}

REPLICATION_FACTOR_MAX: Final = 5
"""What operators may choose. Rows have up to `limits.COPIES_MAX` replicas while they move."""

STARTS_MAX: Final = 64
"""Starts of a process that a node reports in REGISTER. All but the first of them were not registered."""

START_EMPTY: Final = "empty"
REFUSE: Final = "refuse"
START_SINGLE_EMPTY: Final = "single"
"""What a partition does that has lost all its replicas: it starts empty, it refuses operations until RECOVER, or it
starts empty only if it has a single replica."""


class Outcome(IntEnum):
    """The outcome of a request. The numbers are part of the protocol: new ones are appended, old ones never change."""

    DONE = 0
    REFUSED = 1  # the text gives the reason; the same request may succeed later
    NOT_LEADER = 2  # retry with the leader that the reply names, or with another node
    MALFORMED = 3
    UNDECIDED = 4  # the leader was deposed before the entry committed: it may still commit; retry


class Result(NamedTuple):
    """The result of a command: an outcome, the number that the command returns, and a text for operators."""

    outcome: Outcome
    value: int = 0
    text: str = ""


class Registration(NamedTuple):
    """The registration of a node. `gimmal.cluster.table.NodeRow` describes the fields."""

    name: str
    uuid: bytes
    voter: str
    zone: str
    weight: int
    peer: str
    networks: tuple[tuple[str, Addresses], ...]


class Restored(NamedTuple):
    """The replicas that a node has restored from its disk.

    - `starts`: (uuid, state) of the starts of the process that have written them. The state is `COMPLETE`, `UNSYNCED`
      or `DAMAGED`: how much of the writes that this start has acknowledged was restored.
    - `ends`: (partition, epoch, sequence number) of the last entries of replicas that are not empty.
    """

    starts: tuple[tuple[bytes, int], ...] = ()
    ends: tuple[tuple[int, int, int], ...] = ()


def addresses_of(node: Registration | NodeRow) -> frozenset[tuple[str, str]]:
    """Return (kind, address) of all addresses of a node. The kind includes the network, except for the peer address."""
    return frozenset(
        [
            ("peer", node.peer),
            *((f"client ({name})", addresses.client) for name, addresses in node.networks),
            *((f"pub/sub ({name})", addresses.pubsub) for name, addresses in node.networks),
        ]
    )


def read_registration(tree: Any) -> Registration:
    """Return the registration in a tree from the wire.

    Raises:
        ValueError, TypeError: the tree is not a valid registration.
    """
    name, uuid, voter, zone, weight, peer, networks = tree
    if not all(map(_is_short, (name, voter, zone, peer))):
        raise ValueError(f"names and addresses must be text of at most {limits.NAME_BYTES_MAX} bytes")
    if not (name and peer and voter.rpartition("/")[0] == name):
        raise ValueError("a node must have a name, a peer address, and a voter id that begins with its name")
    if not (type(uuid) is bytes and len(uuid) == 16):
        raise ValueError("the uuid must have 16 bytes")
    if not (type(weight) is int and 1 <= weight <= WEIGHT_MAX):
        raise ValueError(f"the weight must be 1 to {WEIGHT_MAX}")
    if not (type(networks) is tuple and 0 < len(networks) <= limits.NETWORKS_MAX):
        raise ValueError(f"a node must have addresses in 1 to {limits.NETWORKS_MAX} networks")
    named = tuple((network, Addresses(*addresses)) for network, addresses in networks)
    for network, addresses in named:
        if not all(map(_is_short, (network, *addresses))):
            raise ValueError(f"networks and addresses must be text of at most {limits.NAME_BYTES_MAX} bytes")
    node = Registration(name, uuid, voter, zone, weight, peer, named)
    if len(pack_tree(node)) > limits.REGISTRATION_BYTES_MAX:
        raise ValueError(f"a registration must have at most {limits.REGISTRATION_BYTES_MAX} bytes")
    return node


def read_restored(command: tuple[Any, ...]) -> Restored:
    """Return what a node has restored from its disk, from a well-formed REGISTER."""
    return Restored(*command[2]) if command[2:] else Restored()


def _is_short(text: Any) -> bool:
    return type(text) is str and len(text.encode()) <= limits.NAME_BYTES_MAX


def _is_founding(command: tuple[Any, ...]) -> bool:
    code, cluster, copies, on_total_loss, registrations, holders = command
    if not (
        type(code) is int
        and code == BOOTSTRAP
        and UUID.accepts(cluster)
        and _is_number_of_copies(copies)
        and on_total_loss in (START_EMPTY, REFUSE, START_SINGLE_EMPTY)
        and type(registrations) is type(holders) is tuple
        and len(registrations) <= limits.NODES_MAX
    ):
        return False
    names = [read_registration(tree).name for tree in registrations]
    numbers = range(len(names))
    check_partitions(len(holders))
    return len(dict.fromkeys(names)) == len(names) and all(
        type(indexes) is tuple
        and _is_number_of_copies(len(indexes))
        and len(dict.fromkeys(indexes)) == len(indexes)
        and all(type(index) is int and index in numbers for index in indexes)
        for indexes in holders
    )


def _is_number_of_copies(number: object) -> bool:
    return type(number) is int and 1 <= number <= limits.COPIES_MAX


def _is_register(command: tuple[Any, ...]) -> bool:
    _, registration, *restored = command
    read_registration(registration)
    return not restored or (len(restored) == 1 and _is_restored(*restored))


def _is_restored(restored: Any) -> bool:
    starts, ends = restored
    return (
        type(restored) is tuple
        and are_starts(starts)
        and rows_of(NATURAL, NATURAL, NATURAL, high=limits.SECTIONS_MAX).accepts(ends)
    )


def are_starts(starts: Any) -> bool:
    """Check (uuid, state) of the starts of a process."""
    return (
        type(starts) is tuple
        and len(starts) <= STARTS_MAX
        and all(UUID.accepts(uuid) and type(state) is int and COMPLETE <= state <= DAMAGED for uuid, state in starts)
    )


def _is_fence(command: tuple[Any, ...]) -> bool:
    names, incarnations = command[1::2], command[2::2]
    return (
        0 < len(names) == len(incarnations) <= limits.NODES_MAX
        and all(map(_is_short, names))
        and all(map(INDEX.accepts, incarnations))
    )


def _is_of_incarnation(command: tuple[Any, ...]) -> bool:
    _, name, incarnation = command
    return _is_short(name) and INDEX.accepts(incarnation)


def _is_alter_isr(command: tuple[Any, ...]) -> bool:
    _, name, incarnation, number, changes = command
    if not (
        _is_short(name)
        and INDEX.accepts(incarnation)
        and NATURAL.accepts(number)
        and type(changes) is tuple
        and len(changes) <= SLOTS
        and all(
            checks.are_numbers((partition, epoch, version))
            and type(in_sync) is tuple
            and len(in_sync) <= limits.COPIES_MAX
            and all(_is_short(member) and INDEX.accepts(life) for member, life in in_sync)
            for partition, epoch, version, in_sync in changes
        )
    ):
        return False
    members = sum(len(in_sync) for _, _, _, in_sync in changes)
    return members <= limits.CHANGED_MEMBERS_MAX and len(pack_tree(changes)) <= limits.CHANGES_BYTES_MAX


def _is_handover(command: tuple[Any, ...]) -> bool:
    _, name, incarnation, number, changes = command
    return (
        _is_short(name)
        and INDEX.accepts(incarnation)
        and NATURAL.accepts(number)
        and TRANSFERS.accepts(changes)
        and len(pack_tree(changes)) <= limits.CHANGES_BYTES_MAX
    )


def _is_of_version(command: tuple[Any, ...]) -> bool:
    _, version = command
    return INDEX.accepts(version)


def _is_unsafe_elect(command: tuple[Any, ...]) -> bool:
    _, partition, name = command
    return type(partition) is int and 0 <= partition < SLOTS and _is_short(name)


def _is_reassign(command: tuple[Any, ...]) -> bool:
    _, changes = command
    return (
        type(changes) is tuple
        and len(changes) <= SLOTS
        and all(
            checks.are_numbers((partition, version))
            and type(names) is tuple
            and _is_number_of_copies(len(names))
            and all(map(_is_short, names))
            and len(dict.fromkeys(names)) == len(names)
            for partition, version, names in changes
        )
        and len(pack_tree(changes)) <= limits.CHANGES_BYTES_MAX
    )


def _is_set_weight(command: tuple[Any, ...]) -> bool:
    _, name, weight, accepts_fewer = command
    return _is_short(name) and type(weight) is int and -1 <= weight <= WEIGHT_MAX and type(accepts_fewer) is bool


def _is_set_replication_factor(command: tuple[Any, ...]) -> bool:
    _, number = command
    return type(number) is int and 1 <= number <= REPLICATION_FACTOR_MAX


def _is_set_rebalancing(command: tuple[Any, ...]) -> bool:
    _, mode = command
    return mode in (REBALANCE_ALL, REBALANCE_REPAIRS, REBALANCE_NONE)


_CHECKS: Final[dict[int, Callable[[tuple[Any, ...]], bool]]] = {
    REGISTER: _is_register,
    FENCE: _is_fence,
    UNFENCE: _is_of_incarnation,
    ALTER_ISR: _is_alter_isr,
    TRANSFER_LEADERSHIP: _is_handover,
    RECOVER: _is_of_version,
    UNSAFE_ELECT: _is_unsafe_elect,
    REASSIGN: _is_reassign,
    SET_WEIGHT: _is_set_weight,
    SET_REPLICATION_FACTOR: _is_set_replication_factor,
    SET_REBALANCING: _is_set_rebalancing,
    REMOVE_NODE: _is_of_incarnation,
    ELECT_UNSYNCED: _is_of_version,
}

FROM_OPERATORS: Final = frozenset([RECOVER, UNSAFE_ELECT, SET_WEIGHT, SET_REPLICATION_FACTOR, SET_REBALANCING])
"""The commands that operators may send to any node, which forwards them to the leader."""

FROM_NODES: Final = frozenset([REGISTER, ALTER_ISR, TRANSFER_LEADERSHIP]) | FROM_OPERATORS
"""The commands that nodes may send to the leader. Only the leader itself proposes the others."""


def is_well_formed(command: tuple[Any, ...]) -> bool:
    """Return whether a command has the right shape and is within the limits. False for BOOTSTRAP: see `is_founding`."""
    try:
        return _CHECKS[command[0]](command)
    except (ValueError, TypeError, LookupError):
        return False


def is_founding(command: tuple[Any, ...]) -> bool:
    """Return whether a command is a valid BOOTSTRAP."""
    try:
        return _is_founding(command)
    except (ValueError, TypeError, LookupError):
        return False
