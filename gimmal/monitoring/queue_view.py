"""Collects the data on queues for the live status page, through an admin client. The caller checks permissions.

The client connects at its first use. It runs in one thread, so a long reply does not block the loop of the node, and
only one reply is in memory at a time.
"""

import asyncio
import heapq
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Any, Final

from gimmal.client.admin.requests import ask_status
from gimmal.client.deliveries import QueueSummary
from gimmal.client.options import KeySource
from gimmal.client.queues import peek
from gimmal.client.queues.admin import sample_dead_letters
from gimmal.client.sync.client import Client
from gimmal.errors import GimmalError, GroupNotFound, QueueNotFound
from gimmal.monitoring.http_server import HttpError
from gimmal.monitoring.metrics import shown_name
from gimmal.wire.codec import unpack_value

_TIMEOUT_S: Final = 4.0
_GROUPS_MAX: Final = 500
_MESSAGES_MAX: Final = 20
_DECODED_BYTES_MAX: Final = 65_536
_TEXT_MAX: Final = 500


class QueueView:
    """The queues of the cluster at a client address. Results are JSON data, and errors are `HttpError`."""

    def __init__(self, address: str, key: Callable[[], KeySource]) -> None:
        self._address = address
        self._current_key = key
        self._key: KeySource = None
        self._client: Client | None = None
        self._thread = ThreadPoolExecutor(1, "gimmal-http-queues")

    async def groups(self) -> Any:
        """Return the counts of the consumer groups with the most dead letters and messages, and the number of all."""
        return await self._run(_groups)

    async def dead_letters(self, queue: bytes, group: bytes) -> Any:
        """Return some dead letters of a group, with the start of their payloads."""
        return await self._run(lambda db: _dead_letters(db, queue, group))

    async def messages(self, queue: bytes, group: bytes, state: int | None) -> Any:
        """Return some unsettled messages of a group, with the start of their payloads."""
        return await self._run(lambda db: _messages(db, queue, group, state))

    async def _run(self, call: Callable[[Client], Any]) -> Any:
        status, result = await asyncio.wrap_future(self._thread.submit(self._call, call))
        if status != HTTPStatus.OK:
            raise HttpError(status, result)
        return result

    def _connected(self) -> Client:
        """Return a client with the current key of the cluster."""
        key = self._current_key()
        if self._client is None or key != self._key:
            ask_status(self._address, _TIMEOUT_S, key)  # a client that fails to connect is a reference cycle
            before, self._client, self._key = self._client, Client(self._address, timeout=_TIMEOUT_S, key_file=key), key
            if before is not None:
                before.close()
        return self._client

    def _call(self, call: Callable[[Client], Any]) -> tuple[HTTPStatus, Any]:
        try:
            return HTTPStatus.OK, call(self._connected())
        except GimmalError as error:
            traceback.clear_frames(error.__traceback__)
            error.__traceback__ = None  # its frames refer to it, and a node does not free old reference cycles
            is_missing = isinstance(error, QueueNotFound | GroupNotFound)
            return HTTPStatus.NOT_FOUND if is_missing else HTTPStatus.SERVICE_UNAVAILABLE, str(error)


def _dead_letters(db: Client, queue: bytes, group: bytes) -> list[dict[str, Any]]:
    """Return a sample. `Queue.dead_letters` reads all shards at once, which can take gigabytes."""
    sample = sample_dead_letters(db.queue(queue)._shards, group, _MESSAGES_MAX)
    return [
        {
            "id": letter.id,
            "payload": _preview(letter.payload),
            "error": _shortened(letter.error or letter.reason),
            "attempts": letter.attempts,
            "failed_at": letter.last_failure,
        }
        for letter in db._run_flow(sample, None)
    ]


def _messages(db: Client, queue: bytes, group: bytes, state: int | None) -> list[dict[str, Any]]:
    sample = peek.sample(db.queue(queue)._shards, group, state, _MESSAGES_MAX)
    return [
        {
            "id": message.id,
            "payload": _preview(message.payload),
            "consumer": message.consumer,
            "attempts": message.attempts,
            "created_at": message.created_at,
            "due_at": message.due_at,
        }
        for message in db._run_flow(sample, None)
    ]


def _preview(data: bytes) -> str:
    if len(data) > _DECODED_BYTES_MAX:
        return f"({len(data):,} bytes)"
    try:
        return _shortened(repr(unpack_value(data)))
    except (GimmalError, RecursionError):
        return _shortened(repr(data))


def _shortened(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"


def _groups(db: Client) -> dict[str, Any]:
    """Return a row for each group, and one for a queue without groups: it may retain messages."""
    groups = [(queue, name) for queue in db.queues() for name in queue.groups or [""]]
    rows = [
        {"queue": _name(queue.name), "group": _name(name), **_rules(queue), **queue.groups.get(name, {})}
        for queue, name in heapq.nlargest(_GROUPS_MAX, groups, key=_fullness)
    ]
    return {"count": sum(name != "" for _, name in groups), "is_cut": len(rows) < len(groups), "groups": rows}


def _rules(queue: QueueSummary) -> dict[str, Any]:
    """Return limits, retention and schedules. The next firing is relative: the clock of a browser may be wrong."""
    return {
        **{name: queue.settings[name] for name in ("rate", "max_in_flight", "retention", "retention_length")},
        "retained": queue.retained,
        "schedules": queue.schedules,
        "next_firing_in": None if queue.next_firing is None else max(0.0, queue.next_firing - time.time()),
    }


def _fullness(row: tuple[QueueSummary, Any]) -> tuple[int, int]:
    """Order consumer groups by their dead letters, then by their pending messages."""
    queue, name = row
    counts = queue.groups.get(name)
    return (counts["dead_letter"], counts["pending"]) if counts else (0, queue.retained)


def _name(name: str | bytes) -> dict[str, str]:
    data = name.encode() if isinstance(name, str) else name
    return {"text": shown_name(data), "hex": data.hex()}
