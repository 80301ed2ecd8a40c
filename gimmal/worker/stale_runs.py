"""Keeps a periodic job from running at a wrong time, after a deployment has removed it or changed its rule.

The cluster fires a schedule whether or not workers run, and the run waits. That is right while the workers are down.
But if the job was removed, the run would wait until a later deployment brings the job back, and start at once.

A worker cannot tell a removed job from one that a newer version has added. So it acts only if the job has no consumer,
and a run has waited in vain. If it was wrong, the job's workers set the schedule again when they start.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from gimmal.client.aio.client import AsyncClient
from gimmal.client.aio.queue import AsyncQueue
from gimmal.client.deliveries import QueueSummary
from gimmal.client.queues import schedules
from gimmal.errors import GroupNotFound, QueueNotFound
from gimmal.timing.recurrence import Recurrence
from gimmal.wire.limits import CONSUME_MAX
from gimmal.worker.definition import PERIODIC_SUFFIX, Definition

logger = logging.getLogger("gimmal.worker")

LOOK_EVERY_S = 120.0
UNATTENDED_S = 60.0
"""How long a run must have waited. That covers a failover, after which a busy worker is not counted for a moment."""

_EMPTY_PAYLOAD: Final[dict[str, Any]] = {}


async def set_schedule(job: Definition) -> bool:
    """Set the schedule of a periodic job, and return whether it has changed. Runs of an unattended old rule go."""
    assert job.schedule is not None, "the job is periodic"
    queue, old = await job.queue_async(), None
    with suppress(QueueNotFound, GroupNotFound):
        rule = await _rule_of(queue, job.name)
        if rule is not None and rule != job.recurrence and not (await queue.stats())["consumers"]:
            old = rule
            await _cancel_runs(job, rule)  # first, because another process starts as soon as it finds the new rule
    has_changed = await queue.schedule(job.name, _EMPTY_PAYLOAD, **job.schedule)
    if old is not None:
        await _cancel_runs(job, old)  # it may have fired once more
    return has_changed


async def _cancel_runs(job: Definition, rule: Recurrence) -> None:
    if await _cancel_scheduled((await job.app.db_async()).queue(job.queue_name), rule, job.recurrence):
        logger.info("run of %s skipped: it was due by an earlier rule", job.name)


async def end_removed_schedules(db: AsyncClient, app_name: str, queue_names: Collection[str]) -> None:
    """Remove the schedules and the runs of an app's periodic jobs that have neither code in it nor a worker."""
    for summary in await db.queues():
        name = summary.name
        is_periodic = isinstance(name, str) and name.startswith(f"{app_name}.") and name.endswith(PERIODIC_SUFFIX)
        if is_periodic and name not in queue_names and _is_unattended(summary):
            queue, job_name = db.queue(name), name[len(app_name) + 1 : -len(PERIODIC_SUFFIX)]
            if (rule := await _rule_of(queue, job_name)) is not None:
                await _cancel_scheduled(queue, rule)  # also before, so that a crash in between leaves no run behind
                await queue.unschedule(job_name)
                await _cancel_scheduled(queue, rule)
                logger.warning("schedule removed: %s is no job of this app any more, and no worker runs it", job_name)


def _is_unattended(summary: QueueSummary) -> bool:
    counts = summary.groups.get("default")
    if counts is None or not summary.schedules:
        return False
    return not (counts["consumers"] or counts["paused"]) and counts["pending"] and counts["oldest_age"] >= UNATTENDED_S


async def _rule_of(queue: AsyncQueue[Any], name: str) -> Recurrence | None:
    return await queue._client.run(schedules.rule_of(queue._shards, schedules.schedule_name(name)), None)


async def _cancel_scheduled(queue: AsyncQueue[Any], rule: Recurrence, new_rule: Recurrence | None = None) -> int:
    """Cancel the waiting runs that a rule has caused, but none that somebody has enqueued, or that a new rule wants."""
    count = 0
    for message in await queue.peek(CONSUME_MAX, status="waiting"):
        at_ms = round(1000 * message.created_at)
        is_scheduled = message.payload == _EMPTY_PAYLOAD and not message.attempts and _has_time(rule, at_ms)
        if is_scheduled and not (new_rule is not None and _has_time(new_rule, at_ms)):
            count += await queue.cancel(message.id)
    return count


def _has_time(rule: Recurrence, at_ms: int) -> bool:
    return rule.next_ms(at_ms - 1) == at_ms
