"""Checks what consumers received against the expiry times and priorities of the messages."""

from itertools import pairwise
from typing import Final

from tests.integration.faults.queue_journal import ReceivedMessage
from tests.integration.faults.queue_worker import WITH_HANDLERS, priority_of
from tests.integration.faults.worker_processes import WorkerProcess

LATE_S: Final = 3.0
"""A leader that was paused may execute a consume with the time before its pause, until it is fenced."""


class DeliveryOptionsCheck:
    """Violations found by `check`. `expires_at` has the latest time at which each message expires.

    `mixed` counts grants with several priorities.
    """

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.mixed = 0
        self.expires_at: dict[int, float] = {}

    def check(self, worker: WorkerProcess, requested_at: float, messages: list[ReceivedMessage]) -> None:
        """Check the messages that one consume returned.

        No consume that began after the expiry time returns the message. Handlers have no such time. The messages of
        one grant, with the same shard and token, are in the order of their priorities, then of their numbers.
        """
        for message in messages:
            late_s = requested_at - self.expires_at.get(message.element, requested_at)
            if late_s > LATE_S and worker.kind not in WITH_HANDLERS:
                self.violations.append(f"{worker.name} requested {message} {late_s:.2f} s after it had expired")
        mixed = set()
        for before, after in pairwise(messages):
            if _grant(before) != _grant(after):
                continue
            if _rank(before) > _rank(after):
                self.violations.append(f"{worker.name} received {before} before {after}, which has a higher rank")
            if priority_of(before.element) != priority_of(after.element):
                mixed.add(_grant(before))
        self.mixed += len(mixed)


def _grant(message: ReceivedMessage) -> tuple[str, int]:
    return message.message_id.partition("-")[0], message.token


def _rank(message: ReceivedMessage) -> tuple[int, int]:
    return -priority_of(message.element), int(message.message_id.split("-")[1])
