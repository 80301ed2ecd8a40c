"""What to write instead of a name that Celery or RQ have, for the errors of `App` and `Job`."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

_EQUIVALENTS: Final = {
    "task shared_task": "@app.job",
    "delay apply_async send_task enqueue": "job.enqueue(...), or job.using(delay=60).enqueue(...) for options",
    "apply run": "job(...) to call the function here",
    "countdown": "job.using(delay=seconds).enqueue(...)",
    "eta enqueue_at": "job.using(delay=aware_datetime).enqueue(...)",
    "priority expires at_front ttl": "job.using(priority=9, expires=60).enqueue(...)",
    "queue routing_key": "@app.job(route='gpu'), and start its workers with --only gpu, the others with --except gpu",
    "bind request": "app.message in the function, for its id and attempts, and no parameter self",
    "retry": "raise gimmal.Retry(after=60) in the function, or @app.job(max_attempts=3)",
    "autoretry_for acks_late": "nothing: each error and each crash is retried, unless you raise gimmal.Reject",
    "retry_backoff retry_backoff_max default_retry_delay": "@app.job(backoff=seconds, backoff_max=seconds)",
    "rate_limit": "@app.job(rate=jobs_per_second)",
    "soft_time_limit job_timeout timeout": "@app.job(time_limit=seconds)",
    "ignore_result": "@app.job(result_ttl=seconds) to store results, and nothing to ignore them",
    "AsyncResult status result": "job.status(job_id) or job.result(job_id); app.job_of(job_id) finds the job",
    "task_id job_id": "job.using(dedup_id=...).enqueue(...) to drop duplicates; enqueue returns the id",
    "control revoke cancel": "job.cancel(job_id)",
    "on_failure link_error": "@app.job(on_dead=other_job)",
    "cron every schedule add_periodic_task": "@app.periodic(cron='0 3 * * *') or @app.periodic(every=seconds)",
    "s si signature link chain chord depends_on": "other_job.enqueue(...) in the job that comes first",
    "group map starmap": "job.enqueue_many(dicts_of_arguments)",
}


def advice_for(names: Iterable[str], otherwise: str = "") -> str:
    """Return the end of an error about some unknown names."""
    found = [
        f". Instead of {name}, write {equivalent}"
        for name in sorted(names)
        for foreign, equivalent in _EQUIVALENTS.items()
        if name in foreign.split()
    ]
    return "".join(found) or otherwise


class Advising:
    """A base class whose error for a missing attribute says what to write."""

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(self, name: str) -> object:
            if advice := advice_for([name]):
                raise AttributeError(f"{type(self).__name__} has no attribute {name!r}{advice}")
            return object.__getattribute__(self, name)
