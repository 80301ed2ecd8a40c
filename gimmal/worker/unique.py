"""`unique=True`: a request joins the job that waits with the same arguments, instead of adding another one.

A key remembers the latest job for these arguments, as `[dedup id, job id]`. A request joins that job only if its queue
says that it has not started. Otherwise the request replaces the key by compare-and-set, with a new dedup id and no job
id yet. Whoever finds the key in that state produces the job, and the dedup id makes that happen once. So concurrent
requests need no lock, and a caller that dies holds up nobody.

The key is only a hint. If it expires or is evicted, a second job may wait, but no request is dropped.
"""

import dataclasses
import hashlib
import os
import pickle
from typing import Any, Final

import gimmal

_REMEMBERED_S: Final = 86_400.0


def digest_of(value: Any) -> str:
    """Return a text that identifies arguments, whatever the order of their sets and dicts."""
    if isinstance(value, dict):
        content: Any = sorted(map(digest_of, value.items()))
    elif isinstance(value, set | frozenset):
        content = sorted(map(digest_of, value))
    elif isinstance(value, list | tuple):
        content = list(map(digest_of, value))
    elif dataclasses.is_dataclass(value) or hasattr(value, "model_fields_set"):
        content = digest_of(value.__getstate__())
    else:
        content = value
    # Nothing is unpickled. `repr` would not do, because it may hide a difference, as that of a secret does.
    return hashlib.blake2b(pickle.dumps((type(value).__name__, content), protocol=5), digest_size=16).hexdigest()


def produce_unique(db: gimmal.Client, queue: gimmal.Queue, digest: str, delay_s: float, request: dict[str, Any]) -> str:
    """Return the id of a job that starts after this call has begun. `request` has the arguments of `Queue.produce`."""
    key, own, timeout = f"{queue.name}:unique:{digest}", os.urandom(8), request.get("timeout")
    request = {"group_key": digest, **request}  # so the next job does not run beside the one that has started
    hint: dict[str, Any] = {"ttl": delay_s + _REMEMBERED_S, "timeout": timeout}
    while True:
        (dedup_id, job_id), version = db.get_versioned(key, timeout=timeout) or ((None, ""), 0)
        if dedup_id and not job_id:
            job_id = queue.produce(**request, dedup_id=dedup_id)
            db.set(key, [dedup_id, job_id], if_version=version, cache=True, **hint)
        if dedup_id == own or (job_id and _has_not_started(queue.get(job_id, timeout=timeout))):
            return str(job_id)
        db.set(key, [own, ""], if_version=version, **hint)  # not as cache, because the next round has to find it


def _has_not_started(status: gimmal.MessageInfo) -> bool:
    """A job that waits for a retry has started. If only its lease has expired, it may even be completed without one."""
    return status.state in ("waiting", "delayed") and not status.attempts
