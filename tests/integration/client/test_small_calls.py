"""Pops of sorted sets under contention, and messages that follow a commit."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import gimmal
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.slow


@pytest.fixture
def db(gimmal_cluster):
    with gimmal_cluster.connect(timeout=60) as client:
        yield client


def test_each_member_is_popped_once_and_in_order(db, gimmal_prefix):
    db.zadd(gimmal_prefix, {f"m{number}": number for number in range(60)})

    def drain(pop):
        return [score for found in iter(lambda: pop(gimmal_prefix, 2), []) for _, score in found]

    with ThreadPoolExecutor(4) as pool:
        low, lower, high, higher = pool.map(drain, [db.zpopmin] * 2 + [db.zpopmax] * 2)
    assert sorted(low + lower + high + higher) == list(range(60))
    assert (low, high) == (sorted(low), sorted(high, reverse=True))
    assert not db.exists(gimmal_prefix)


def test_only_the_attempt_that_commits_publishes(db, gimmal_prefix):
    def update(tx):
        seen = tx.get(gimmal_prefix, 0)
        if not seen and not attempts:
            db.set(gimmal_prefix, 1)
        attempts.append(seen)
        tx.set(gimmal_prefix, seen + 1)
        for number in range(1_001):
            tx.publish(gimmal_prefix, (seen, number))
        tx.publish(f"{gimmal_prefix}other", seen)

    attempts = []
    with db.subscribe(gimmal_prefix) as news, db.subscribe(f"{gimmal_prefix}other") as other:
        db.rpush(f"{gimmal_prefix}list", 1)
        with pytest.raises(gimmal.WrongType):
            db.transact(lambda tx: (tx.publish(gimmal_prefix, "refused"), tx.incr(f"{gimmal_prefix}list")))
        db.transact(update)
        assert [list(news.get(PATIENCE_S).payload) for _ in range(1_001)] == [[1, number] for number in range(1_001)]
        assert (other.get(PATIENCE_S).payload, attempts) == (1, [0, 1])
