"""The plan of faults, determined by a seed: their kinds, nodes and durations.

A plan is an endless sequence of episodes. Each has one main fault; the kinds are drawn from a shuffled deck, so that
all occur equally often. Half of the episodes have further faults that overlap and crash no node. An episode has at most
one crash, of one node, or of two nodes at its start. The plan does not fix when episodes start: before a crash,
`nemesis` waits until all replicas are in sync.
"""

import random
from collections.abc import Iterator
from enum import StrEnum
from typing import Final, NamedTuple


class Kind(StrEnum):
    """Kinds of faults."""

    KILL = "kill -9"
    KILL_TWO = "kill -9 of two"
    RESTART = "SIGTERM and start"
    PAUSE = "SIGSTOP"
    ISOLATE = "isolation"
    ISOLATE_ALL = "isolation, from clients too"
    CUT = "two-way partition"
    CUT_ONE_WAY = "one-way partition"
    SLOW = "slow links"


CRASHES: Final = frozenset((Kind.KILL, Kind.KILL_TWO, Kind.RESTART))
ALL_KINDS: Final = tuple(Kind)
_BETWEEN_S: Final = (0.5, 2.5)
_PAUSE_S: Final = (0.2, 10.0)
_DELAY_S: Final = (0.02, 1.0)
_SOFT_S: Final = (0.3, 5.0)
_DOWN_S: Final = (0.2, 4.0)


class Fault(NamedTuple):
    """A fault that begins `at_s` seconds after the start of its episode and lasts `lasts_s` seconds.

    `nodes` are one side of a partition; for slow links, a chain of nodes, each slow to the next; for two kills, all
    nodes in order of preference.
    """

    kind: Kind
    nodes: tuple[str, ...]
    at_s: float
    lasts_s: float
    delay_s: float = 0.0


class Episode(NamedTuple):
    """Faults that belong together, and a pause after them."""

    faults: tuple[Fault, ...]
    pause_s: float


def describe(kind: Kind, nodes: tuple[str, ...]) -> str:
    """Return what a fault does to these nodes, for someone who watches a test."""
    names = " and ".join(nodes)
    return {
        Kind.KILL: f"kill {names}",
        Kind.KILL_TWO: f"kill {names} at once",
        Kind.RESTART: f"shut down {names}",
        Kind.PAUSE: f"freeze {names}",
        Kind.ISOLATE: f"cut {names} off from the other nodes",
        Kind.ISOLATE_ALL: f"cut {names} off from all nodes and clients",
        Kind.CUT: f"cut {names} off from the other nodes",
        Kind.CUT_ONE_WAY: f"drop what the other nodes get from {names}",
        Kind.SLOW: f"delay the packets from {' to '.join(nodes)}",
    }[kind]


def episodes(seed: int, names: tuple[str, ...], kinds: tuple[Kind, ...] = ALL_KINDS) -> Iterator[Episode]:
    """Yield the episodes of a seed, for these nodes and kinds of faults."""
    rng = random.Random(seed)
    deck: list[Kind] = []
    while True:
        if not deck:
            deck = rng.sample(kinds, len(kinds))
        yield _episode([deck.pop(), *_further_faults(kinds, rng)], names, rng)


def _further_faults(kinds: tuple[Kind, ...], rng: random.Random) -> list[Kind]:
    """Return the further faults of an episode."""
    if rng.random() >= 0.5:
        return []
    return rng.choices([kind for kind in kinds if kind not in CRASHES], k=rng.choice((1, 1, 2)))


def _episode(kinds: list[Kind], names: tuple[str, ...], rng: random.Random) -> Episode:
    faults = [_fault(kind, names, rng, is_first=position == 0) for position, kind in enumerate(kinds)]
    faults.sort(key=lambda fault: fault.at_s)
    return Episode(tuple(faults), round(rng.uniform(*_BETWEEN_S), 2))


def _fault(kind: Kind, names: tuple[str, ...], rng: random.Random, *, is_first: bool) -> Fault:
    if kind is Kind.KILL_TWO:
        at_s = 0.0
    elif kind in CRASHES:
        at_s = rng.choice((0.0, rng.uniform(0.2, 2.0)))
    else:
        at_s = 0.0 if is_first else rng.uniform(0.5, 2.5)
    shortest, longest = _PAUSE_S if kind is Kind.PAUSE else _DOWN_S if kind in CRASHES else _SOFT_S
    lasts_s = shortest * (longest / shortest) ** rng.random()  # log-uniform: short faults matter as much as long ones
    delay_s = rng.uniform(*_DELAY_S) if kind is Kind.SLOW else 0.0
    return Fault(kind, _nodes(kind, names, rng), round(at_s, 2), round(lasts_s, 2), round(delay_s, 2))


def _nodes(kind: Kind, names: tuple[str, ...], rng: random.Random) -> tuple[str, ...]:
    match kind:
        case Kind.KILL_TWO:
            count = len(names)
        case Kind.CUT | Kind.CUT_ONE_WAY:
            count = rng.randint(1, len(names) // 2)
            count = rng.choice((count, len(names) - count)) if kind is Kind.CUT_ONE_WAY else count
        case Kind.SLOW:
            count = rng.randint(2, 3)
        case _:
            count = 1
    return tuple(rng.sample(names, count))
