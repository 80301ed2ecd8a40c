"""Workers that change queues while faults are injected: one updates settings, others delete and recreate queues.

    python -m tests.integration.faults.queue_admin KIND NAME NUMBER SEED PACE SEEDS JOURNAL

The latter check their own results, and journal violations.
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

import gimmal
from gimmal.errors import GimmalError, GroupNotFound, OperationTimeout, QueueNotFound, StaleLease, Unavailable
from gimmal.testing import ConsistencyViolation, QueueLedger
from tests.integration.faults.queue_journal import Event, Journal
from tests.integration.faults.queue_worker import LEASE_S, QUEUE, SETTINGS, Worker, is_unknown, run_process

UPDATE, RECREATE = "update", "recreate"
ADMINS: Final = (UPDATE, RECREATE, RECREATE)

_CHANGES: Final[tuple[dict[str, Any], ...]] = (
    {"lease": LEASE_S + 3, "backoff": 0.2, "max_attempts": 12, "max_length": 0},
    {name: SETTINGS[name] for name in ("lease", "backoff", "max_attempts", "max_length")},
)
_UPDATE_EVERY_S: Final = 1.0
_RETRY_S: Final = 0.2
_GROUPS: Final = ("default", "audit")
_RECREATED_SETTINGS: Final[dict[str, Any]] = {"lease": 5.0, "backoff": 0.1, "backoff_max": 1.0, "max_attempts": 1_000}
_SHARDS: Final = (1, 3)
_MESSAGES: Final = 20
_CONSUME_S: Final = 0.3
_WAIT_S: Final = 10.0
_BEGINS_TO_WAIT_S: Final = 0.3
_DRAINED_WITHIN_S: Final = 40.0

T = TypeVar("T")


class Admin(Worker):
    """Common part of the workers that change queues."""

    def retry(self, operation: Callable[[], T]) -> T:
        """Call `operation` until the cluster has executed it. Raise errors that faults cannot cause."""
        while True:
            try:
                return operation()
            except (Unavailable, OperationTimeout) as error:
                self.record_error(error)
                time.sleep(_RETRY_S)


class Updater(Admin):
    """Changes the settings of the queue back and forth. It ends with the initial ones."""

    def run(self) -> None:
        """Update until the worker is to stop."""
        self.watch_process()
        while not self.pause(_UPDATE_EVERY_S):
            for changes in _CHANGES:
                self._update(changes)
                self.pause(_UPDATE_EVERY_S)

    def _update(self, changes: dict[str, Any]) -> None:
        self.retry(lambda: self.queue.update(**changes))


class Recreator(Admin):
    """Creates, fills, consumes and deletes a queue, again and again under the same name.

    Messages are numbers, each used once. Each incarnation of the queue, and of its group `audit`, has a new ledger,
    which reports messages of earlier ones as never produced. Another client waits for messages during the deletion.
    """

    def __init__(self, name: str, seed: int, clients: tuple[gimmal.Client, gimmal.Client], journal: Journal) -> None:
        settings = _RECREATED_SETTINGS | {"shards": _SHARDS[int(name[1:]) % len(_SHARDS)]}
        queue, self._other = (client.queue(f"recreated {name}", **settings) for client in clients)  # type: ignore[arg-type]
        super().__init__(RECREATE, name, seed, queue, journal)
        self._ledgers: dict[str, QueueLedger] = {}
        self._last = 0

    def run(self) -> None:
        """Repeat until the worker is to stop."""
        self.watch_process()
        held: gimmal.Message | None = None
        with ThreadPoolExecutor(1) as thread:
            while not self.is_stopping:
                self._ledgers = {}
                self._create_groups(_GROUPS)
                self._produce()
                if held is not None:
                    self._check_deleted(held)
                self._drain()
                self.retry(lambda: self.queue.delete_group("audit"))
                self._create_groups(("audit",))
                self._produce()
                self._drain()
                self._produce()
                held = self.retry(lambda: self.queue.consume(self.name, _CONSUME_S))
                wait = thread.submit(self._wait_for_messages, self._last)
                time.sleep(_BEGINS_TO_WAIT_S)
                self._delete()
                self.journal.write(Event.RECREATED, wait.result())
        self._delete()

    # -- changing -------------------------------------------------------------------------------------------

    def _create_groups(self, groups: tuple[str, ...]) -> None:
        for group in groups:
            self.retry(lambda group=group: self.queue.create_group(group))  # type: ignore[misc]
            self._ledgers[group] = QueueLedger()

    def _delete(self) -> None:
        try:
            self.retry(self.queue.delete)
        except QueueNotFound:  # an earlier attempt has deleted it
            return

    def _wait_for_messages(self, last: int) -> str:
        """Wait for messages in a new group, and return the result. The queue has messages up to `last`.

        If the consume arrives after the deletion, it creates the queue again, with this group.
        """
        try:
            message = self._other.consume(self.name, _WAIT_S, group=f"waiting {last}")
        except GimmalError as error:
            if not isinstance(error, QueueNotFound | GroupNotFound):
                self.record_error(error)
            return type(error).__name__
        if message is not None and message.payload <= last:
            self._violation(f"a new group received the earlier message {message.payload}")
        return "nothing" if message is None else "a new message"

    def _check_deleted(self, message: gimmal.Message) -> None:
        """Check that a message of a deleted queue cannot be acknowledged in the new one."""
        try:
            self.retry(lambda: self.queue.ack(message))
        except StaleLease:
            return
        self._violation(f"message {message.id} was acknowledged after its queue had been deleted")

    # -- messages -------------------------------------------------------------------------------------------

    def _produce(self) -> None:
        numbers = range(self._last + 1, self._last + 1 + _MESSAGES)
        self._last = numbers[-1]
        ids: dict[int, str] = {}
        failed: dict[int, GimmalError] = {}
        try:
            ids = dict(enumerate(self.queue.produce_many(numbers)))
        except GimmalError as error:
            self.record_error(error)
            partly: Any = error
            ids, failed = partly.done or {}, partly.failed or dict.fromkeys(range(_MESSAGES), error)
        for ledger in self._ledgers.values():
            for index, number in enumerate(numbers):
                if index in ids:
                    ledger.produced(number, ids[index])
                elif is_unknown(failed[index]):
                    ledger.leave_open(number)
                else:
                    ledger.refuse(number)

    def _drain(self) -> None:
        """Consume all messages of all groups, and check the ledgers.

        Raises:
            TimeoutError: a group still has messages after 40 s. This ends the worker.
        """
        give_up_at = time.monotonic() + _DRAINED_WITHIN_S
        for group, ledger in self._ledgers.items():
            while not self._consume(group, ledger):
                if time.monotonic() > give_up_at:
                    raise TimeoutError(
                        f"queue {self.queue.name!r}: group {group!r} was not drained within {_DRAINED_WITHIN_S:g} s: "
                        f"{self.queue.stats(group)}"
                    )
            try:
                ledger.check().raise_if_wrong()
            except ConsistencyViolation as error:
                self._violation(f"group {group!r}: {error}")

    def _consume(self, group: str, ledger: QueueLedger) -> bool:
        """Consume and acknowledge some messages. Return whether the group is empty."""
        try:
            messages = self.queue.consume_many(_MESSAGES, self.name, _CONSUME_S, group=group)
            stats = self.queue.stats(group) if not messages else {}
        except (Unavailable, OperationTimeout) as error:
            self.record_error(error)
            return False
        if not messages:
            return not (stats["pending"] or stats["delayed"] or stats["in_progress"])
        for message in messages:
            ledger.delivered(message.payload, message.id, message.token, self.name)
        failed: dict[str, GimmalError] = {}
        try:
            self.queue.ack_many(messages)
        except GimmalError as error:
            self.record_error(error)
            failed = dict(error.failed) or dict.fromkeys((message.id for message in messages), error)
        for message in messages:
            if message.id not in failed:
                ledger.acknowledged(message.payload, message.token)
            elif is_unknown(failed[message.id]):
                ledger.leave_ack_open(message.payload)
        return False

    def _violation(self, text: str) -> None:
        self.journal.write(Event.VIOLATION, f"{self.name}: queue {self.queue.name!r}: {text}")


def main() -> None:
    """Run a worker."""
    kind, name, _, seed, _, seeds, file = sys.argv[1:]

    def work(db: gimmal.Client, journal: Journal) -> None:
        if kind == UPDATE:
            Updater(kind, name, int(seed), db.queue(QUEUE), journal).run()
            return
        with gimmal.connect(seeds, timeout=15.0) as other:
            Recreator(name, int(seed), (db, other), journal).run()

    run_process(work, name, seeds, file)


if __name__ == "__main__":
    main()
