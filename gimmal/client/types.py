"""Result types of queues: messages, dead letters, and the receipts of deliveries."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from gimmal.client.arguments import name_text


class MessageStatus(StrEnum):
    """The state of a message in one consumer group."""

    PENDING = "pending"
    IN_PROGRESS = "in_progress"
    COMPLETED = "completed"
    FAILED = "failed"


class Receipt(NamedTuple):
    """Identifies one delivery of a message, to settle it. Each delivery in a shard has a higher `token`.

    `client` is the secret id of the client that received it. Only with it nodes settle the delivery.
    """

    queue: bytes
    group: bytes
    shard: int
    number: int
    token: int
    client: bytes

    def __repr__(self) -> str:
        return f"<delivery {self.token} of message {self.message_id}>"

    @property
    def place(self) -> tuple[bytes, bytes, int, int]:
        """The message in its group: the same for all its deliveries."""
        return self[:4]

    @property
    def message_id(self) -> str:
        """The id of the message."""
        return f"{self.shard}-{self.number}"


@dataclass(frozen=True, slots=True)
class Message:
    """A delivered message. Two messages are equal if they have the same id, which is unique within a queue.

    `created_at` is the time of its production in Unix seconds. `attempts` counts its deliveries, this one included.
    `retry_count` counts those that failed: by a nack or an expired lease. Lost consumers do not count.
    `headers` are those of `produce`.
    """

    id: str
    payload: Any = field(compare=False)
    created_at: float = field(compare=False)
    attempts: int = field(compare=False)
    retry_count: int = field(compare=False)
    status: MessageStatus = field(default=MessageStatus.IN_PROGRESS, compare=False)
    headers: dict[str, str] = field(default_factory=dict, compare=False, repr=False)
    _receipt: Receipt | None = field(default=None, compare=False, repr=False)

    @property
    def queue(self) -> Any:
        """The name of the queue: str, or bytes if it is not UTF-8. None if the message was not consumed."""
        return None if self._receipt is None else name_text(self._receipt.queue)

    @property
    def token(self) -> int:
        """The fencing token of this delivery, higher than that of each earlier delivery in the same shard.

        A database can use it to refuse late writes of an earlier handler: those with a lower token than the highest it
        has seen for this message. 0 if the message was not consumed.
        """
        return 0 if self._receipt is None else self._receipt.token


@dataclass(frozen=True, slots=True)
class QueueSummary:
    """A queue with its settings, and the counts of each consumer group.

    `settings` has the arguments of `Client.queue`; a limit that is not set is None. `groups` has the result of
    `Queue.stats` by group.
    """

    name: Any
    settings: dict[str, Any]
    groups: dict[Any, dict[str, Any]]


class Failure(NamedTuple):
    """One failure of a message. `reason` and `error` are as in `DeadLetter`; `at` is in Unix seconds."""

    consumer: str
    reason: str
    error: str
    at: float


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that has failed `max_retries` times or was rejected. Two are equal if they have the same id.

    `reason`, `error` and `consumer` are those of the last failure. `reason` is "nack", "rejected" (a nack without
    `requeue`), "lease" (it expired) or "vanished" (the consumer was lost). `error` is the text of the nack. Times are
    in Unix seconds. `history` has the first failure and the newest ones. If the client's serializer cannot read the
    `payload`, it is the stored bytes.
    """

    id: str
    payload: Any = field(compare=False)
    created_at: float = field(compare=False)
    attempts: int = field(compare=False)
    retry_count: int = field(compare=False)
    reason: str = field(compare=False)
    error: str = field(compare=False)
    first_failure: float = field(compare=False)
    last_failure: float = field(compare=False)
    consumer: str = field(compare=False)
    history: tuple[Failure, ...] = field(compare=False)
    status: MessageStatus = field(default=MessageStatus.FAILED, compare=False)
    headers: dict[str, str] = field(default_factory=dict, compare=False, repr=False)
