"""The plan of a schedule, drawn from its seed: frequencies of events, network conditions and sizes.

Swarm testing: schedules differ in kind, not only in order. One has no crashes and many retries; another has a small
log, so that each lagging follower needs a snapshot. Sizes are far below those of the product, so that a few entries
already need several messages, several chunks and a compaction.
"""

from dataclasses import dataclass, replace
from random import Random
from typing import Final

NAMES: Final = "abcd"
FIVE: Final = "abcde"
HOLDERS: Final = ("abc", "bcd", "cda", "dab")
STEPS: Final = 450

WRITE: Final = "write"
DELIVER: Final = "deliver"
TURN: Final = "turn"
APPLY_TABLE: Final = "learn"
READ: Final = "read"
FENCE: Final = "fence"
CRASH: Final = "crash"
CRASH_ALL: Final = "crash all"
CUT: Final = "cut"
CLOSE: Final = "close"
AUDIT: Final = "audit"
REASSIGN: Final = "reassign"
TRANSFER: Final = "transfer"


@dataclass(frozen=True)
class Plan:
    """The plan of a seed. Sizes are in bytes; `turn_after` is the probability of a turn after each message.

    Reassignments choose among the numbers of replicas in `replicas`. With `stores_replicas`, all nodes have a log on
    their disk, which confirms the writes of a turn with probability `confirm_rate`.
    """

    seed: int
    names: str
    holders: tuple[str, ...]
    weights: dict[str, float]
    loss: float
    duplicates: float
    is_fifo: bool
    pace_s: float
    turn_after: float
    log_bytes: int
    chunk_bytes: int
    batch_bytes: int
    credit_bytes: int
    replicas: tuple[int, ...] = (3,)
    delete_after_s: float = 2.0
    steps: int = STEPS
    stores_replicas: bool = False
    confirm_rate: float = 1.0
    rewrite_bytes: int = 1 << 28
    free_from_bytes: int = 1 << 28
    large_bytes: int = 1 << 28


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed."""
    plan = replace(_draw_replication(seed), free_from_bytes=Random(f"free {seed}").choice((0, 4_096, 1 << 28)))
    plan = replace(plan, large_bytes=Random(f"large {seed}").choice((100, *3 * [1 << 28])))
    rng = Random(f"disk of {seed}")  # the other schedules stay the same
    if rng.random() < 0.6:
        return plan
    return replace(
        plan,
        stores_replicas=True,
        confirm_rate=rng.choice((1.0, 0.7, 0.2)),
        rewrite_bytes=rng.choice((300, 3_000, 1 << 28)),
        weights=plan.weights | {CRASH_ALL: rng.choice((0, 0.2, 0.6))},
    )


def _draw_replication(seed: int) -> Plan:
    rng = Random(seed)
    pick = rng.choice
    weights = {
        WRITE: pick((4, 10, 20)),
        DELIVER: pick((40, 70)),
        TURN: pick((10, 25)),
        APPLY_TABLE: pick((2, 8, 20)),
        READ: pick((1, 4)),
        FENCE: pick((0, 0.7, 3)),
        CRASH: pick((0, 0.5, 1.5)),
        CUT: pick((0, 0.5, 2)),
        CLOSE: pick((0, 1, 4)),
        AUDIT: 1.0,
    }
    first = rng.randrange(len(HOLDERS))
    count = pick((1, 1, 2))
    holders = tuple(HOLDERS[(first + number) % len(HOLDERS)] for number in range(count))
    is_wide = rng.random() < 0.15  # one partition with five replicas, of which three are a quorum
    plan = Plan(
        seed,
        FIVE if is_wide else NAMES,
        (FIVE,) if is_wide else holders,
        weights,
        loss=pick((0.0, 0.03, 0.15)),
        duplicates=pick((0.0, 0.1, 0.3)),
        is_fifo=rng.random() < 0.4,
        pace_s=pick((0.002, 0.01, 0.03)),
        turn_after=pick((0.3, 0.8, 1.0)),
        log_bytes=pick((400, 1_500, 5_000, 1 << 20)),
        chunk_bytes=pick((60, 150, 128 * 1024)),
        batch_bytes=pick((200, 800, 128 * 1024)),
        credit_bytes=pick((1_000, 4 * 1024 * 1024)),
    )
    if rng.random() < 0.25:
        return plan  # no replica moves
    moves = {REASSIGN: pick((0.5, 1.5, 5)), TRANSFER: pick((2, 8))}
    sizes = pick(((3,), (2, 3, 4), (3, 5), (2, 4)))
    return replace(plan, names=FIVE, weights=weights | moves, replicas=sizes, delete_after_s=pick((0.0, 0.03, 0.5)))
