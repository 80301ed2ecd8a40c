"""The commands of `gimmal queue` for schedules: `schedule`, `schedules` and `unschedule`."""

import math
from time import gmtime, strftime
from typing import TYPE_CHECKING, Annotated

import typer

from gimmal.cli.app import DONE, FAILED, Json, print_json, print_problem, print_table
from gimmal.cli.keys import TakesNegativeNumbers, given, value_of, with_client
from gimmal.cli.queues import Expires, GroupKey, Name, Priority, queue

if TYPE_CHECKING:
    from gimmal.client.sync.client import Client

ScheduleName = Annotated[str, typer.Argument(metavar="SCHEDULE")]


@queue.command(cls=TakesNegativeNumbers)
@with_client
def schedule(
    client: "Client",
    name: Name,
    schedule_name: ScheduleName,
    payload: Annotated[str, typer.Argument(metavar="PAYLOAD")],
    *,
    cron: Annotated[str | None, typer.Option(metavar="RULE", help="Minute, hour, day, month and weekday.")] = None,
    every: Annotated[float | None, typer.Option(metavar="SECONDS", help="Interval, in place of --cron.")] = None,
    timezone: Annotated[str | None, typer.Option(metavar="ZONE", help="Time zone of --cron; default: UTC.")] = None,
    expires: Expires = None,
    priority: Priority = 0,
    group_key: GroupKey = None,
    as_json: Json = False,
) -> None:
    """Let the cluster produce a message at recurring times.

    An existing schedule with the same name is replaced. PAYLOAD is as for `produce`.
    """
    is_changed = client.queue(given(name)).schedule(
        given(schedule_name),
        value_of(payload),
        cron=cron,
        every=every,
        timezone=timezone,
        expires=expires,
        priority=priority,
        group_key=None if group_key is None else given(group_key),
    )
    if as_json:
        print_json({"queue": given(name), "schedule": given(schedule_name), "changed": is_changed})


@queue.command()
@with_client
def schedules(client: "Client", name: Name, *, as_json: Json = False) -> None:
    """Print the schedules with their next times: in UTC, or with --json in Unix seconds."""
    opened = client.queue(given(name))
    found = [(each, None if at_s == math.inf else at_s) for each, at_s in opened.schedules().items()]
    if as_json:
        print_json({"queue": given(name), "schedules": [{"name": each, "next": at_s} for each, at_s in found]})
        return
    rows = [(str(each), strftime("%Y-%m-%dT%H:%M:%SZ", gmtime(at_s)) if at_s else "unknown") for each, at_s in found]
    print_table([("schedule", "next"), *rows])


@queue.command()
@with_client
def unschedule(client: "Client", name: Name, schedule_name: ScheduleName, *, as_json: Json = False) -> int:
    """Remove a schedule.

    Exits with status 1 if it does not exist.
    """
    is_removed = client.queue(given(name)).unschedule(given(schedule_name))
    if as_json:
        print_json({"queue": given(name), "schedule": given(schedule_name), "removed": is_removed})
    elif not is_removed:
        print_problem(f"queue {name!r} has no schedule {schedule_name!r}")
    return DONE if is_removed else FAILED
