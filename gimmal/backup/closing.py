"""Closes a cluster to all clients but the one that restores a backup, and opens it again.

The meta group keeps the mark (`gimmal.cluster.meta.restore_commands`), so it outlasts this process and any node.
"""

import secrets
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias

from gimmal.admin.requests import ask_status_of, send_admin_command
from gimmal.client.cluster_info import addresses_of_alive
from gimmal.client.low_level import LowLevelClient
from gimmal.client.sync.client import Client
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.restore_commands import BEGIN_RESTORE, END_RESTORE
from gimmal.cluster.table import RestoreMark
from gimmal.errors import CommandError, NoRoute, OperationTimeout
from gimmal.timing.backoff import STANDARD_RETRY_S
from gimmal.types import Command
from gimmal.wire import limits

Statuses: TypeAlias = Mapping[str, Mapping[str, Any]]
"""The status of each live node, by name."""

_ASK_TIMEOUT_S = 5.0
"""A node replies to a command within 4 s, also if the meta group has not decided."""


def statuses_of(client: Client, timeout: float) -> Statuses:
    """Return the status of the nodes that are alive. One that fails meanwhile is waited for until it is fenced."""
    give_up_at = time.monotonic() + timeout
    credentials = LowLevelClient(client).credentials
    while True:
        cluster = client.cluster(timeout=timeout)
        try:
            return {
                name: ask_status_of(name, cluster.id, address, min(timeout, _ASK_TIMEOUT_S), credentials)
                for name, address in addresses_of_alive(cluster.nodes).items()
            }
        except NoRoute:
            if time.monotonic() >= give_up_at:
                raise
        time.sleep(STANDARD_RETRY_S)


def mark_in(statuses: Statuses) -> RestoreMark:
    """Return the mark of the newest table of these nodes, without its token."""
    newest = max(statuses.values(), key=lambda status: status["table_version"], default={})
    return RestoreMark(newest.get("restore_number", 0), is_unfinished=bool(newest.get("restoring")))


def is_closed(statuses: Statuses) -> bool | None:
    """Return whether a restore keeps clients out. None if no node has a lease: the meta group may know better then."""
    return mark_in(statuses).is_unfinished if any(status["has_lease"] for status in statuses.values()) else None


def close_cluster(client: Client, cluster: bytes, seen: RestoreMark, timeout: float) -> int:
    """Begin a restore, and return its number.

    Raises:
        CommandError: the cluster no longer has the mark `seen`.
        OperationTimeout: the cluster may have been closed.
    """
    token = 1 + secrets.randbelow(limits.INTEGER_MAX)
    return _decide(client, cluster, (BEGIN_RESTORE, token, seen.number, seen.is_unfinished), timeout)


def open_cluster(client: Client, cluster: bytes, number: int, timeout: float) -> None:
    """End the restore with this number. Raises as `close_cluster`."""
    _decide(client, cluster, (END_RESTORE, number), timeout)


@contextmanager
def as_restore(client: Client, number: int) -> Iterator[None]:
    """Let all calls of a client count as those of the restore with this number."""
    core = LowLevelClient(client).core
    core.restore_number = number
    try:
        yield
    finally:
        core.restore_number = 0


def _decide(client: Client, cluster: bytes, command: Command, timeout: float) -> int:
    """Send a command to one node after the other until the meta group has decided, and return the result."""
    give_up_at = time.monotonic() + timeout
    credentials, problem = LowLevelClient(client).credentials, "no node is alive"
    while True:
        for address in addresses_of_alive(client.cluster(timeout=timeout).nodes).values():
            try:
                reply = send_admin_command(address, command, min(timeout, _ASK_TIMEOUT_S), credentials, cluster=cluster)
            except (NoRoute, OperationTimeout) as error:
                problem = str(error)
                continue
            if reply.outcome == Outcome.DONE:
                return reply.value
            if reply.outcome not in (Outcome.NOT_LEADER, Outcome.UNDECIDED):
                raise CommandError(f"restore: {reply.text}")
            problem = reply.text
        if time.monotonic() >= give_up_at:
            text = f"restore: no decision of the meta group within {timeout:g} s: {problem}"
            raise OperationTimeout(text, maybe_applied=True)
        time.sleep(STANDARD_RETRY_S)
