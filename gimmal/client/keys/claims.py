"""Acquires and releases a key for mutual exclusion, such as that of a lock, also if the caller is cancelled.

A caller that is cancelled or times out does not learn what its write has done. So the key is freed in the background.
The write session refuses the abandoned write from then on, in case it arrives later.
"""

import logging
import os
import socket
from typing import Final

from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import BackgroundStep, Flow
from gimmal.client.core.calls import GatherCall
from gimmal.client.keys.leases import Lease
from gimmal.errors import ClientClosed, CommandError, GimmalError, Unavailable
from gimmal.store.key_state import VERSION_BYTES
from gimmal.store.keys import GET, delete_command
from gimmal.store.leases import RENEWED_CLAIM
from gimmal.system.calls import read_clock_with_sleep
from gimmal.wire.codec import pack_value

logger = logging.getLogger("gimmal.client")

_FREEING_S_MIN: Final = 0.001  # so that a `close` without any time left still sends its deletions


def claim(commands: Commands, key: bytes, lease_s: float, *, is_renewed: bool) -> Flow[Lease | None]:
    """Set an absent key for `lease_s` seconds, and return its lease; None if it exists."""
    if commands.open_pops.is_closing:  # else a waiter of this client would take the lock that `free_all` releases
        raise ClientClosed("this client was closed: connect a new one")
    owner = f"{socket.gethostname()}, process {os.getpid()}, claim {os.urandom(8).hex()}"  # an operator can read it
    owner += RENEWED_CLAIM if is_renewed else ""
    call, sent_at, version = commands.claim(key, owner, lease_s), read_clock_with_sleep(), 0
    try:
        if not (version := (yield call)):
            return None
        lease = Lease(commands, key, version, lease_s, sent_at)
        lease.owner = owner
        # The reply may be as old as the lease, as after a sleep of the machine. No renewal would then save it.
        if is_renewed and not lease.is_certain(now := read_clock_with_sleep()):
            return lease if (yield from lease.extend(lease_s, now)) else None
    except GeneratorExit:
        raise
    except BaseException as error:
        if version or not isinstance(error, CommandError | Unavailable):  # these errors say that nothing was applied
            yield BackgroundStep(commands.unclaim(key, owner), call)
        raise
    return lease


def has_key(commands: Commands, lease: Lease) -> Flow[bool]:
    """Return whether the key of a lease is still that of its claim, in the cluster of `commands`."""
    record = yield commands.one((GET, lease.key))
    return record is not None and record[VERSION_BYTES:] == pack_value(lease.owner)


def free(commands: Commands, key: bytes, version: int) -> Flow[bool]:
    """Delete a claimed key. Return False if it does not have this version any more."""
    call = commands.delete(key, version)
    try:
        is_deleted: bool = yield call
    except (GeneratorExit, CommandError):
        raise
    except BaseException:
        yield BackgroundStep(commands.delete(key, version), call)
        raise
    return is_deleted


def free_all(commands: Commands, leases: list[Lease], wait_s: float) -> Flow[None]:
    """Delete the keys of a client that closes, within `wait_s` seconds. Those that remain run out."""
    for lease in leases:
        lease.give_up()
    parts = [commands.part(delete_command(lease.key, if_version=lease.version)) for lease in leases]
    results = yield GatherCall(parts, max_timeout_s=max(_FREEING_S_MIN, wait_s))
    if errors := [result for result in results if isinstance(result, GimmalError)]:
        logger.warning("locks may stay taken until their leases run out: %d, after close: %s", len(errors), errors[0])


def advice_on_pools(*, awaits: bool) -> str:
    """Return the end of an error about who holds a lock."""
    if awaits:
        return ""
    return ". With run_in_executor, the holder is a thread of the pool, and not your task: use asyncio.to_thread"
