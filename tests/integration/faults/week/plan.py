"""Draws from a seed when each event of the week begins, and which node it hits. `events.py` carries them out."""

import random
from typing import NamedTuple

WEEK_S = 900.0
SHORTEST_WEEK_S = 240.0


class Kind(NamedTuple):
    """Something that happens so many `times` in a full week. It needs a person if it has `alerts`.

    `usual_s` only serves to plan overlaps: an event lasts until it has had its effect.
    """

    name: str
    usual_s: float
    times: int
    alerts: tuple[str, ...] = ()


CACHE_FILLS = Kind("the cache fills", 70, 2)
WORKERS_AWAY = Kind("the workers are away", 130, 2, ("GimmalMemoryNearlyFull", "GimmalWritesRefused"))
BANK_FAILS = Kind("a dependency fails", 70, 2, ("GimmalNewDeadLetters",))
DEPLOYMENT = Kind("the application is deployed", 15, 4)
WORKER_CRASH = Kind("a worker is killed", 10, 3)
SLOW_DISK = Kind("a disk turns slow", 80, 2, ("GimmalSlowNode",))
RESTARTS = Kind("all nodes restart in turn", 40, 1)
JOIN = Kind("a node joins", 30, 1)
CRASH = Kind("a node is killed and comes back", 30, 1)
LONG_CRASH = Kind("a node is killed and stays down", 340, 1, ("GimmalNodeDown",))
BACKUP = Kind("a backup is restored elsewhere, under running clients", 60, 3)
EXPIRY = Kind("many keys expire together", 30, 3)
KINDS = (
    CACHE_FILLS,
    WORKERS_AWAY,
    BANK_FAILS,
    DEPLOYMENT,
    WORKER_CRASH,
    SLOW_DISK,
    RESTARTS,
    JOIN,
    CRASH,
    LONG_CRASH,
    BACKUP,
    EXPIRY,
)

# Three replicas tolerate one missing node, and the guide for operators says to stop no node while another is slow.
# A backlog of jobs leaves no room for the keys that expire together.
_NEVER_TOGETHER = ({RESTARTS, CRASH, LONG_CRASH}, {RESTARTS, SLOW_DISK}, {WORKERS_AWAY, EXPIRY})


class Event(NamedTuple):
    """An event as planned, in seconds of the week, or as it has happened, by the clock of the journal."""

    start_s: float
    end_s: float
    kind: Kind
    node: str | None = None

    def __str__(self) -> str:
        return f"{self.kind.name} ({self.node})" if self.node else self.kind.name

    def overlaps(self, other: "Event") -> bool:
        return other is not self and self.start_s < other.end_s and other.start_s < self.end_s

    def excludes(self, other: "Event") -> bool:
        return self.kind == other.kind or any({self.kind, other.kind} <= kinds for kinds in _NEVER_TOGETHER)


def draw_plan(seed: int, duration_s: float) -> list[Event]:
    """Return events in the order of their start. Each overlaps another. A short week repeats fewer of them."""
    rng = random.Random(seed)
    node_by_kind = dict(zip((SLOW_DISK, CRASH, LONG_CRASH), rng.sample(["n1", "n2", "n3"], 3), strict=True))
    fitting = [kind for kind in KINDS if kind.usual_s < 0.6 * duration_s]
    kinds = [kind for kind in fitting for _ in range(max(1, round(kind.times * duration_s / WEEK_S)))]
    while True:
        plan: list[Event] = []
        for kind in kinds:
            start_s = rng.uniform(0, duration_s - kind.usual_s)
            event = Event(start_s, start_s + kind.usual_s, kind, node_by_kind.get(kind))
            if any(event.overlaps(other) and event.excludes(other) for other in plan):
                break
            plan.append(event)
        if len(plan) == len(kinds) and all(any(map(event.overlaps, plan)) for event in plan):
            return sorted(plan)
