"""The jobs of a rolling upgrade. Clients of both releases enqueue them, and workers of both releases run them.

Each job adds its `Effect` to one list, in its transaction. It has only one attempt, so no retry can hide a failure.
"""

import hashlib
from typing import NamedTuple

import gimmal

EFFECTS = "upgrade.effects"
_PER_ROUND = 3  # of each kind, so that they share commits and have conflicts

app = gimmal.App("upgrade")


class Effect(NamedTuple):
    """A job that has committed, with the versions that have enqueued and run it."""

    kind: str
    name: str
    producer: str
    worker: str
    ticket: int | None = None


def _payload_of(name: str) -> bytes:
    return hashlib.shake_128(name.encode()).digest(10_000)


@app.job(transaction=True, max_attempts=1)
async def write(tx: gimmal.AsyncTransaction, name: str, producer: str, payload: bytes, is_done: bool = False) -> None:
    """The first of each round commits with a checkpoint, whose command depends on the feature level."""
    assert payload == _payload_of(name)
    if not is_done:
        tx.rpush(EFFECTS, list(Effect("write", name, producer, gimmal.__version__)))
    if name.endswith(".0"):
        await app.checkpoint_async(is_done=True)


@app.job(transaction=True, result_ttl=3_600, max_attempts=1)
def read(tx: gimmal.Transaction, name: str, producer: str, payload: bytes) -> str:
    assert payload == _payload_of(name)
    ticket = tx.get("upgrade.tickets", 0) + 1
    tx.set("upgrade.tickets", ticket)
    tx.rpush(EFFECTS, list(Effect("read", name, producer, gimmal.__version__, ticket)))
    return name


KINDS = write.name, read.name


def names_in(element: str) -> list[str]:
    """Return the names of the jobs of one kind in a round."""
    return [f"{element}.{number}" for number in range(_PER_ROUND)]


def enqueue_round(element: str) -> dict[str, str]:
    """Enqueue the jobs of a round. Return the results that those of `read` must have, by id."""
    for name in names_in(element):
        write.enqueue(name, gimmal.__version__, _payload_of(name))
    return {read.enqueue(name, gimmal.__version__, _payload_of(name)): name for name in names_in(element)}
