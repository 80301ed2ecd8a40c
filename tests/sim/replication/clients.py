"""Simulated clients: they number their operations, and retry each one on any node until it is answered.

Unlike the product's client, they also retry operations in flight, on other nodes, while the first attempt may still
arrive. Sessions must make that safe. Sometimes a client abandons an operation, as after a timeout.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

from gimmal.store import keys as kv
from gimmal.store.results import Refused
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Command
from gimmal.wire.codec import pack_value
from gimmal.wire.messages import Refusal
from tests.sim.violation import Violation, require

SHARED: Final = b"n"
_PENDING_MAX: Final = 4


class Request(NamedTuple):
    """One attempt at an operation, in flight to a node. `op` is 0 if it opens a session."""

    client: "Client"
    partition: int
    session: int
    number: int
    low_watermark: int
    op: int
    command: Command


@dataclass(eq=False)
class Session:
    """A client's session in one partition. `pending` maps sequence numbers to (op, command)."""

    id: int = 0
    number: int = 0
    pending: dict[int, tuple[int, Command]] = field(default_factory=dict)


class Ops:
    """All operations. An operation has one number, `op`, for all its attempts."""

    def __init__(self) -> None:
        self.count = 0
        self.by_origin: dict[tuple[int, int, int], int] = {}  # (partition, session, number) -> op

    def new(self, partition: int, session: int, number: int, rng: Random) -> tuple[int, Command]:
        op = self.count = self.count + 1
        self.by_origin[partition, session, number] = op
        kind = rng.randrange(3)
        if kind == 0:
            return op, kv.incr_command(SHARED, 1)
        if kind == 1:
            return op, kv.incr_command(b"op%d" % op, 1)
        return op, kv.set_command(b"s%d" % (op % 3), pack_value(op))


class Client:
    """One client, with a session in each partition."""

    def __init__(self, name: str, partitions: int, ops: Ops) -> None:
        self._name = name
        self._ops = ops
        self.sessions = [Session() for _ in range(partitions)]

    def __repr__(self) -> str:
        return self._name

    def attempt(self, partition: int, rng: Random) -> Request:
        """Return the next request: a new operation, or a retry of an unanswered one."""
        session = self.sessions[partition]
        if not session.id:
            return Request(self, partition, 0, 0, 0, 0, (OPEN_SESSION,))
        pending = session.pending
        if pending and rng.random() < 0.1:
            del pending[rng.choice(list(pending))]  # abandoned
        if not pending or (len(pending) < _PENDING_MAX and rng.random() < 0.5):
            session.number += 1
            pending[session.number] = self._ops.new(partition, session.id, session.number, rng)
            number = session.number
        else:
            number = rng.choice(list(pending))
        op, command = pending[number]
        return Request(self, partition, session.id, number, min(pending), op, command)

    def on_reply(self, request: Request, reply: Any) -> None:
        """Handle the reply to an attempt."""
        session = self.sessions[request.partition]
        if not request.op:
            if not session.id:
                session.id, session.number = reply, 0
            return
        if request.session != session.id:
            return
        if not isinstance(reply, Refused):
            session.pending.pop(request.number, None)
        elif reply.refusal == Refusal.SESSION_EXPIRED:
            session.id, session.pending = 0, {}  # pending operations have an unknown outcome and are not retried
        elif reply.refusal == Refusal.TOO_OLD:
            is_over = request.number not in session.pending
            require(
                is_over,
                "low watermark",
                f"op {request.op} is below the low watermark, but its client still waits for it",
            )
        else:
            raise Violation("replies", f"op {request.op} was refused: {reply}")
