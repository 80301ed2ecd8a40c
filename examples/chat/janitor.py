"""Removes old messages. Each web process is a candidate, and the one that holds the lock does the work."""

import asyncio
import logging
import os
import time

import gimmal
from examples.chat.jobs import KEPT_S, MESSAGES

JANITOR = "chat:janitor"
LEASE_S = 5

logger = logging.getLogger(__name__)


async def campaign(db: gimmal.AsyncClient) -> None:
    """Be the janitor whenever no other process is, until this task is cancelled."""
    while True:
        try:
            async with db.lock(JANITOR, lease=LEASE_S, renew=True) as lock:
                await _work(db, lock)
        except gimmal.GimmalError as error:
            logger.warning("this process is not the janitor: %s", error)
            await asyncio.sleep(1)


async def _work(db: gimmal.AsyncClient, lock: gimmal.AsyncLock) -> None:
    async def sweep(tx: gimmal.AsyncTransaction) -> None:
        await tx.check(f"lock:{JANITOR}", lock.token)  # a janitor that was paused and replaced changes nothing
        old = [one for one in await tx.lrange(MESSAGES, 0, 99) if one["at"] < time.time() - KEPT_S]
        if old:
            tx.ltrim(MESSAGES, len(old), -1)

    async with db.ephemeral(JANITOR, os.getpid(), lease=LEASE_S):  # for the page
        while lock.is_held:
            logger.info("janitor of term %d sweeps", lock.token)
            await db.transact(sweep)
            await asyncio.sleep(1)
