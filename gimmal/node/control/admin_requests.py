"""The commands of operators that a node has passed to the meta group, and their replies."""

import math
from typing import Final, NamedTuple

from gimmal.cluster.meta.client import MetaClient
from gimmal.cluster.meta.command_table import Outcome, Result
from gimmal.cluster.meta.commands import FROM_OPERATORS, is_well_formed
from gimmal.types import Command

_TIMEOUT_S: Final = 4.0
_WAITING_MAX: Final = 64


class _Pending(NamedTuple):
    peer: bytes
    command: Command
    expires_at_s: float


class AdminRequests:
    """The commands that wait for a result. `peer` names the client that gets it.

    A client sends an `AdminRequest` to any node, which forwards it to the leader of the meta group. Equal commands that
    wait at the same time share one result. After `_TIMEOUT_S` without a reply the result is UNDECIDED: the command may
    still be executed, and can be sent again safely.
    """

    def __init__(self, meta_client: MetaClient) -> None:
        self._meta_client = meta_client
        self._waiting: list[_Pending] = []  # ordered by `expires_at_s`: all have the same timeout
        self._outbox: list[tuple[bytes, Result]] = []

    def add(self, peer: bytes, command: Command, reason: str, now: float) -> None:
        """Forward a command. `reason` says why this node cannot; empty if it can."""
        if not (is_well_formed(command) and command[0] in FROM_OPERATORS):
            self._outbox.append((peer, Result(Outcome.MALFORMED, 0, "not a command for operators")))
        elif reason:
            self._outbox.append((peer, Result(Outcome.NOT_LEADER, 0, reason)))
        elif len(self._waiting) >= _WAITING_MAX:
            self._outbox.append((peer, Result(Outcome.REFUSED, 0, f"{_WAITING_MAX} admin commands are waiting; retry")))
        else:
            self._waiting.append(_Pending(peer, command, now + _TIMEOUT_S))
            self._meta_client.request(command, now)

    def reply(self, peer: bytes, result: Result) -> None:
        """Return the result of a command that this node has decided by itself."""
        self._outbox.append((peer, result))

    def on_answered(self, command: Command, result: Result) -> None:
        """Return the result of a command to all clients that wait for it."""
        self._outbox += [(pending.peer, result) for pending in self._waiting if pending.command == command]
        self._waiting = [pending for pending in self._waiting if pending.command != command]

    def next_deadline(self) -> float:
        """Return when to call `tick` next."""
        return self._waiting[0].expires_at_s if self._waiting else math.inf

    def tick(self, now: float) -> None:
        """Give up commands whose timeout has passed."""
        while self._waiting and self._waiting[0].expires_at_s <= now:
            peer, command, _ = self._waiting.pop(0)
            if all(pending.command != command for pending in self._waiting):
                self._meta_client.withdraw(command)
            text = f"no reply from the leader of the meta group within {_TIMEOUT_S:g} s"
            self._outbox.append((peer, Result(Outcome.UNDECIDED, 0, text)))

    def drain(self) -> list[tuple[bytes, Result]]:
        """Return and clear the (client, result) pairs."""
        outbox, self._outbox = self._outbox, []
        return outbox
