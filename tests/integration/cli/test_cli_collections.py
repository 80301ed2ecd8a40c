"""The commands on hashes, sets, sorted sets and lists."""

import shlex

import pytest

from tests.integration.shell import Shell

pytestmark = pytest.mark.quick

SCRIPTS = {
    "hash": [
        ("collection hset KEY name Ada debt -5 --ttl 60", 0, "2"),
        ("collection hset KEY name Bob --nx", 0, "0"),
        ("collection hincrby KEY debt -2", 0, "-7"),
        ("collection hgetall KEY", 0, "debt  -7|name  Ada"),
        ("collection hget KEY name", 0, "Ada"),
        ("collection hget KEY age", 1, "does not have 'age'"),
        ("collection hdel KEY name age", 0, "1"),
        ("hlen KEY", 2, "No such command"),
        ("collection hlen KEY", 0, "1"),
        ("get KEY", 0, '{"debt": -7}'),
        ("collection hset KEY alone", 2, "'alone' is alone"),
    ],
    "set": [
        ("collection sadd KEY red green -1", 0, "3"),
        ("collection srem KEY red", 0, "1"),
        ("collection smembers KEY", 0, "-1|green"),
        ("collection sismember KEY red", 1, "false"),
        ("get KEY", 0, '["-1", "green"]'),
        ("collection scard KEY", 0, "2"),
        ("type KEY", 0, "set"),
    ],
    "list": [
        ("collection rpush KEY b -1 c --ttl 60", 0, "3"),
        ("collection lpush KEY a null", 0, "5"),
        ("collection lmove KEY KEY", 0, "null"),
        ("collection linsert KEY b x --after", 0, "6"),
        ("collection linsert KEY z x", 1, "does not have 'z'"),
        ("collection lset KEY -1 d", 0, ""),
        ("collection lrange KEY", 0, "a|b|x|-1|c|d"),
        ("collection lpos KEY -1", 0, "3"),
        ("collection lindex KEY -2", 0, "c"),
        ("collection lrem KEY -1 x", 0, "1"),
        ("collection ltrim KEY 1 -3", 0, "2"),
        ("get KEY", 0, '["b", -1]'),
        ("collection lpop KEY", 0, "b"),
        ("collection rpop KEY --wait 60", 0, "-1"),
        ("collection lpop KEY --wait 0.01", 1, "is empty"),
        ("collection llen KEY", 0, "0"),
    ],
    "sorted set": [
        ("collection zadd KEY -inf last 2.5 ada 1e3 bob 7 eve", 0, "4"),
        ("collection zincrby KEY -0.5 ada", 0, "2.0"),
        ("collection zrange KEY 0 1 --desc", 0, "bob  1000.0|eve  7.0"),
        ("collection zrange KEY -inf 2 --by-score", 0, "last  -inf|ada  2.0"),
        ("collection zrange KEY 0 2.5", 2, "use --by-score"),
        ("collection zscore KEY last", 0, "-inf"),
        ("collection zrank KEY last", 0, "0"),
        ("collection zremrange KEY -1 -1", 0, "1"),
        ("collection zrem KEY eve", 0, "1"),
        ("collection zcount KEY", 0, "2"),
        ("collection zadd KEY nan x", 2, "a score must be a number"),
    ],
}


@pytest.mark.parametrize("kind", SCRIPTS)
def test_commands_print_their_results(gimmal: Shell, key: str, kind: str) -> None:
    for line, expected_status, text in SCRIPTS[kind]:
        status, output, errors = gimmal(*shlex.split(line.replace("KEY", shlex.quote(key))))
        assert status == expected_status, line
        assert text in errors if errors else "|".join(output.splitlines()) == text, line


def test_results_as_json(gimmal: Shell, key: str) -> None:
    assert gimmal.json("collection", "zadd", key, "inf", "ada") == (0, {"key": key, "added": 1})
    assert gimmal.json("collection", "zrange", key, "0", "-1") == (
        0,
        {"key": key, "members": [["ada", {"float": "inf"}]]},
    )
    assert gimmal.json("get", key)[1] == {
        "key": key,
        "found": True,
        "type": "zset",
        "value": [["ada", {"float": "inf"}]],
    }
    assert gimmal.json("collection", "zrank", key, "bob") == (1, {"key": key, "found": False})
