"""A cache, sessions, a lock, a balance and a backlog of jobs share three nodes that have only `max_memory` set."""

import pytest
from django.contrib.sessions.backends.cache import KEY_PREFIX as SESSION_PREFIX

import gimmal
from gimmal.contrib.django import GimmalCache
from gimmal.hashing import PARTITIONS_DEFAULT
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

MAX_MEMORY_BYTES = 2_000_000
PAGE, JOB, FOLLOW_UP = bytes(10_000), bytes(8_000), bytes(1_000)
DAY_S = 86_400


def write_pages(cache: GimmalCache) -> list[str]:
    """Write five times as much as a node can hold, and return the names."""
    names = [f"page:{number}" for number in range(5 * MAX_MEMORY_BYTES // len(PAGE))]
    for first in range(0, len(names), 20):
        cache.set_many(dict.fromkeys(names[first : first + 20], PAGE))
    return names


def log_in(cache: GimmalCache, user: int) -> dict[str, int]:
    """Create and save a session with the calls of Django's engine for caches, and return its entry."""
    name = f"{SESSION_PREFIX}{user}"
    assert cache.add(name, {})
    assert cache.set(name, user)
    return {name: user}


def produce_until_refused(db: gimmal.Client) -> int:
    """Return the number of jobs that the nodes have accepted."""
    for number in range(MAX_MEMORY_BYTES // len(JOB)):
        try:
            db.queue("jobs").produce([number, JOB])
        except gimmal.OutOfMemory:
            return number
    pytest.fail("the backlog has exceeded max_memory")


def work_off(db: gimmal.Client, job_count: int) -> None:
    """Run all jobs. Each stores a result, and produces a smaller job."""
    jobs, follow_ups = db.queue("jobs"), db.queue("follow-ups")

    def run(job: tuple[int, bytes]) -> None:
        number, _ = job
        db.set(f"result:{number}", "done")
        follow_ups.produce([number, FOLLOW_UP])

    def is_drained() -> bool:
        found = [queue.stats() for queue in (jobs, follow_ups)]
        assert [stats["dead_letter"] for stats in found] == [0, 0]
        return all(stats["completed"] >= job_count for stats in found)

    jobs.start_consumer("jobs", run, concurrency=8)
    follow_ups.start_consumer("follow-ups", lambda _: None)
    wait_until(is_drained, "all jobs are complete", 4 * PATIENCE_S)


def test_a_full_store_loses_nothing_but_cache_and_completes_all_jobs(full: bool) -> None:
    partitions = PARTITIONS_DEFAULT if full else 16  # the first write to each partition takes time
    with (
        LocalCluster(nodes=3, partitions=partitions, max_memory=MAX_MEMORY_BYTES, network_faults=False) as cluster,
        gimmal.shared(url := f"gimmal://{cluster.seeds}/?timeout={PATIENCE_S}") as db,
    ):
        cache = GimmalCache(url, {"TIMEOUT": DAY_S})
        sessions = {f"{SESSION_PREFIX}{user}": user for user in range(1_000)}
        cache.set_many(sessions)
        db.set("balance", 100)
        lock = cache.lock("billing", timeout=DAY_S)
        assert lock.acquire()

        pages = write_pages(cache)
        job_count = produce_until_refused(db)
        assert job_count * len(JOB) > MAX_MEMORY_BYTES / 2, "the cache has made room for the jobs"
        for user in range(1_000, 1_020):
            sessions |= log_in(cache, user)
        work_off(db, job_count)

        assert db.count("result:") == job_count
        assert cache.get_many(sessions) == sessions
        assert db.get("balance") == 100
        assert lock.owned()
        assert len(cache.get_many(pages)) * len(PAGE) < MAX_MEMORY_BYTES
