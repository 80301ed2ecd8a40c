"""`ttl=` reaches a key without a time to live from level 8 on, and the entries of earlier levels keep their effect."""

from dataclasses import replace

import pytest

from gimmal.store import keys as kv, lists, members
from gimmal.store.cache import as_cache
from gimmal.store.collection import HASH, SET
from gimmal.store.missing_ttl import LEVEL
from gimmal.store.transactions.commands import commit_command
from tests.harness.cluster.data_planes import DataPlanes, home

KEY = b"calls"
WRITES = {
    "incr": lambda ttl_ms: kv.incr_command(KEY, 1, ttl_ms=ttl_ms),
    "put": lambda ttl_ms: members.put_members_command(KEY, SET, (b"ada", b""), ttl_ms=ttl_ms),
    "incr member": lambda ttl_ms: (members.INCR_MEMBER, KEY, HASH, b"ada", b"\x01", ttl_ms, 0),
    "push": lambda ttl_ms: lists.push_command(KEY, [b"\x01"], ttl_ms=ttl_ms, is_right=True),
}
FORMS = {
    "plain": lambda command: command,
    "cache": as_cache,
    "step": lambda command: commit_command(bytes(16), (command,)),
}


def enable(planes, level):
    planes.table = replace(planes.table, version=planes.table.version + 1, level=level)
    planes.adopt()
    planes.settle()


def holders(planes):
    planes.run(1.0)
    return [name for name in planes.planes if KEY in planes.replica(name, KEY).engine.keys.records]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("write", WRITES)
def test_a_key_gets_a_missing_ttl_once_the_level_is_enabled(write, form):
    planes = DataPlanes()
    enable(planes, LEVEL - 1)
    planes.call("n1", WRITES[write](0))
    with_ttl = FORMS[form](WRITES[write](100))
    planes.send("n1", with_ttl, partition=home((kv.GET, KEY)))
    assert holders(planes) == ["n1", "n2", "n3"]
    enable(planes, LEVEL)
    planes.send("n1", with_ttl, partition=home((kv.GET, KEY)))
    assert holders(planes) == []


def test_a_refused_write_gives_no_ttl():
    planes = DataPlanes()
    enable(planes, LEVEL)
    planes.call("n1", kv.set_command(KEY, b"\xa3ada"), *[write(100) for write in WRITES.values()])
    assert holders(planes) == ["n1", "n2", "n3"]
