"""`gimmal get` prints hashes, sets, sorted sets and lists."""

import json
import math
from collections.abc import Callable

import pytest

from gimmal import Client
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell

pytestmark = pytest.mark.quick

CASES: dict[str, tuple[Callable[[Client, str], int], str]] = {
    "hash": (lambda db, key: db.hset(key, "debt", -7), '{"debt": -7}'),
    "set": (lambda db, key: db.sadd(key, "green", "-1"), '["-1", "green"]'),
    "zset": (lambda db, key: db.zadd(key, {"ada": math.inf}), '[["ada", {"float": "inf"}]]'),
    "list": (lambda db, key: db.rpush(key, "b", -1), '["b", -1]'),
}


@pytest.mark.parametrize("kind", CASES)
def test_get_prints_a_collection(gimmal: Shell, gimmal_cluster: LocalCluster, key: str, kind: str) -> None:
    write, text = CASES[kind]
    with gimmal_cluster.connect() as db:
        write(db, key)
    assert gimmal("get", key) == (0, f"{text}\n", "")
    assert gimmal.json("get", key) == (0, {"key": key, "found": True, "type": kind, "value": json.loads(text)})
