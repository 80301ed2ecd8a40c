"""Reserves the keys of a transaction that has lost a conflict (`gimmal.store.transactions.reservations`)."""

import os
from collections.abc import Iterable
from typing import Final

from gimmal.client.commands import Commands
from gimmal.client.core.calls import Call, GatherCall
from gimmal.client.flows import BackgroundStep, Flow
from gimmal.errors import OperationTimeout, PermissionDenied, Unavailable
from gimmal.store import keys as kv
from gimmal.store.transactions.commands import ID_BYTES
from gimmal.store.transactions.reservations import RESERVE, TOKEN_BYTES
from gimmal.wire import limits

_FIRST_HOLD_MS: Final = 1_000


class Reservation:
    """The reserved keys of one attempt. Its commit has to take its ids from `new_id`."""

    def __init__(self, commands: Commands, keys: Iterable[bytes]) -> None:
        self._token = os.urandom(TOKEN_BYTES)
        self._keys_by_partition: dict[int, list[bytes]] = {}
        for key in list(keys)[: limits.TRANSACTION_STEPS_MAX]:
            partition, _ = commands.part((kv.GET, key))
            self._keys_by_partition.setdefault(partition, []).append(key)

    def new_id(self) -> bytes:
        """Return an id for a transaction that may write the reserved keys."""
        return self._token + os.urandom(ID_BYTES - TOKEN_BYTES)

    def take(self, attempt: int) -> Flow[None]:
        """Wait for the keys, in the order in which transactions lock them. Later attempts hold them for longer.

        A transaction also works without a reservation, so one that fails raises no error.
        """
        hold_ms = min(_FIRST_HOLD_MS << min(attempt // 2, 8), limits.TRANSACTION_HOLD_MS_MAX)
        try:
            for partition, keys in sorted(self._keys_by_partition.items()):
                yield Call([(partition, (RESERVE, self._token, tuple(keys), hold_ms))], list)
        except (OperationTimeout, PermissionDenied, Unavailable):
            return

    def release(self) -> Flow[None]:
        """Free the keys that the commit has not freed, without waiting for the replies."""
        parts = [(at, (RESERVE, self._token, (keys[0],), 0)) for at, keys in self._keys_by_partition.items()]
        if parts:
            yield BackgroundStep(GatherCall(parts))
