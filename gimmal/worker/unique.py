"""`unique=True`: a request joins the job that waits with the same arguments, instead of adding another one.

A key remembers the latest job for these arguments, as `[dedup id, job id]`. A request joins that job only if its queue
says that it has not started. Otherwise the request replaces the key by compare-and-set, with a new dedup id and no job
id yet. Whoever finds the key in that state produces the job, and the dedup id makes that happen once. So concurrent
requests need no lock, and a caller that dies holds up nobody. The worker deletes the key when the job starts.

Each request gets what it has asked for: the earlier time and the higher priority win. One that joins a job hastens it.
The one that has replaced the key may not be the one that produces the job, so it puts these two into the dedup id.

The key is only a hint. If it expires or is evicted, a second job may wait, but no request is dropped. That of a
delayed job is no cache, because a second job would wait behind the first until that is due.
"""

import hashlib
import inspect
import os
import pickle
import struct
from collections import deque
from contextlib import suppress
from typing import Any, Final

from gimmal.client.deliveries import Message, MessageInfo, id_suffix, without_suffix
from gimmal.client.queues import peek
from gimmal.client.queues.produce import delivery_options_of
from gimmal.client.sync.client import Client
from gimmal.client.sync.queue import Queue
from gimmal.client.values.objects import is_object
from gimmal.errors import FeatureNotEnabled, GimmalError, OutOfMemory, PermissionDenied, QueueFull

_REMEMBERED_S: Final = 86_400.0
_CLAIMED_S: Final = 60.0  # for a key whose job is not produced yet, and may never be
_CLAIM: Final = struct.Struct(">8sQB")  # a dedup id: random bytes, and the delay and priority of its request
_HEADER: Final = "gimmal-unique"  # tells the worker the digest and the dedup id, which a delivery does not have


def without_defaults(arguments: dict[str, Any], signature: inspect.Signature) -> dict[str, Any]:
    """Return the arguments without those that the function would also get if they were left out."""

    def is_default(value: Any, default: Any) -> bool:
        may_have_dicts = isinstance(value, dict | list | tuple) or is_object(value)
        return value == default and (not may_have_dicts or digest_of(value) == digest_of(default))

    return {name: one for name, one in arguments.items() if not is_default(one, signature.parameters[name].default)}


def digest_of(value: Any) -> str:
    """Return a text that identifies arguments, whatever the order of their sets."""
    if isinstance(value, dict):
        content: Any = list(map(digest_of, value.items()))
    elif isinstance(value, set | frozenset):
        content = sorted(map(digest_of, value))
    elif isinstance(value, list | tuple | deque):
        content = list(map(digest_of, value))
    elif is_object(value):
        content = digest_of(value.__getstate__())
    else:
        content = value
    return _digest(type(value), content)


def _digest(kind: type, content: Any) -> str:
    # Nothing is unpickled. `repr` would not do, because it may hide a difference, as that of a secret does.
    return hashlib.blake2b(pickle.dumps((kind.__name__, content), protocol=5), digest_size=16).hexdigest()


def produce_unique(db: Client, queue: Queue, arguments: dict[str, Any], request: dict[str, Any]) -> str:
    """Return the id of a job that starts after this call has begun. `request` has the arguments of `Queue.produce`."""
    digest = digest_of(arguments)
    key, own, timeout = f"{queue.name}:unique:{digest}", None, request.get("timeout")
    delay_ms, _, priority = delivery_options_of(request.get("delay", 0), None, request.get("priority", 0))
    # So the next such job does not run beside the one that has started. Jobs that cannot join must not share the group
    # key: one for now would wait behind one for tomorrow. It is stored, so the parameters keep their sorted order.
    request = {"group_key": _digest(dict, sorted(map(digest_of, arguments.items()))), **request}
    while True:
        (dedup_id, job_id), version = db.get_versioned(key, timeout=timeout) or ((b"", ""), 0)
        if dedup_id and not job_id:
            is_claim = len(dedup_id) == _CLAIM.size  # that of 0.9.0 is only random
            _, its_delay_ms, its_priority = _CLAIM.unpack(dedup_id) if is_claim else (b"", delay_ms, priority)
            delay_s = min(delay_ms, its_delay_ms) / 1000
            headers = {**(request["headers"] or {}), _HEADER: f"{digest} {dedup_id.hex()}"}
            options = {"headers": headers, "delay": delay_s, "priority": max(priority, its_priority)}
            try:
                job_id = without_suffix(queue.produce(**request | options, dedup_id=dedup_id))
            except (OutOfMemory, QueueFull):
                db.delete(key, if_version=version, timeout=timeout)
                raise
            ttl_s = delay_s + _REMEMBERED_S
            db.set(key, [dedup_id, job_id], if_version=version, cache=not delay_s, ttl=ttl_s, timeout=timeout)
        if dedup_id == own or (job_id and _joins(queue, job_id, delay_ms, priority, timeout)):
            return f"{job_id}{id_suffix(queue.name.encode())}"
        own = _CLAIM.pack(os.urandom(8), delay_ms, priority)
        # Not as cache, because the next round has to find it.
        db.set(key, [own, ""], if_version=version, ttl=_CLAIMED_S, timeout=timeout)


def _joins(queue: Queue, job_id: str, delay_ms: int, priority: int, timeout: float | None) -> bool:
    """Return whether a job has not started. If so, let it start as soon as the request asks."""
    status = queue.get(job_id, timeout=timeout)
    if not _has_not_started(status):
        return False
    if priority or status.state == "delayed":
        try:
            queue._client.run(peek.hasten(queue._shards, job_id, delay_ms=delay_ms, priority=priority), timeout)
        except FeatureNotEnabled:  # during an upgrade, a request for now must at least not wait for tomorrow
            if status.state == "delayed" and not delay_ms:
                with suppress(PermissionDenied):
                    queue.retry(job_id, timeout=timeout)
    return True


def forget_unique(db: Client, message: Message) -> None:
    """Delete the key of a job that starts, unless it already remembers the next one. After an error, it expires."""
    digest, _, own = message.headers.get(_HEADER, "").partition(" ")
    key = f"{message.queue}:unique:{digest}"
    with suppress(GimmalError):
        while found := db.get_versioned(key):  # again if the producer has just added the job's id
            (dedup_id, _), version = found
            if dedup_id.hex() != own or db.delete(key, if_version=version):
                return


def _has_not_started(status: MessageInfo) -> bool:
    """A job that waits for a retry has started. If only its lease has expired, it may even be completed without one."""
    return status.state in ("waiting", "delayed") and not status.attempts
