"""A leader gives `ttl=` and a push their present effects, and the entries of earlier levels keep theirs."""

from dataclasses import replace

import pytest

from gimmal.store import keys as kv, lists, logs, members
from gimmal.store.cache import as_cache
from gimmal.store.collection import HASH, SET
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.transactions.commands import commit_command
from gimmal.version import FEATURE_LEVEL, OLDEST_LEVEL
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


def holders(planes):
    planes.run(1.0)
    return [name for name in planes.planes if KEY in planes.replica(name, KEY).engine.keys.records]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("write", WRITES)
def test_a_key_gets_a_missing_ttl(write, form):
    planes = DataPlanes()
    planes.call("n1", WRITES[write](0))
    planes.send("n1", FORMS[form](WRITES[write](100)), partition=home((kv.GET, KEY)))
    assert holders(planes) == []


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("first_ttl_ms", [0, 10_000])
def test_an_entry_of_an_earlier_release_changes_no_ttl(write, first_ttl_ms):
    engine = Engine(Footprint())
    for seq, ttl_ms in enumerate([first_ttl_ms, 60_000], 1):
        engine.apply(seq, (1, 0, 0, 0, 0, WRITES[write](ttl_ms)))
    assert engine.keys.expires_at_ms.get(KEY, 0) == first_ttl_ms


def test_a_refused_write_gives_no_ttl():
    planes = DataPlanes()
    planes.call("n1", kv.set_command(KEY, b"\xa3ada"), *[write(100) for write in WRITES.values()])
    assert holders(planes) == ["n1", "n2", "n3"]


def ttl_ms_after(*commands):
    planes = DataPlanes()
    for command in commands:
        planes.send("n1", command, partition=home((kv.GET, KEY)))
        planes.run(1.0)
    (at_ms,) = {planes.replica(name, KEY).engine.keys.expires_at_ms[KEY] for name in planes.planes}
    return round(at_ms - planes.instant().unix_ms, -4)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("write", WRITES)
def test_only_a_write_of_items_extends_a_ttl_and_none_shortens_it(write, form):
    short, long = (FORMS[form](WRITES[write](ttl_ms)) for ttl_ms in (10_000, 60_000))
    assert ttl_ms_after(short, long) == (10_000 if write.startswith("incr") else 60_000)
    assert ttl_ms_after(long, short) == 60_000


def test_an_append_at_an_offset_extends_a_ttl():
    appends = [(logs.APPEND, KEY, (b"\x01",), ttl_ms, offset) for offset, ttl_ms in enumerate([10_000, 60_000])]
    assert ttl_ms_after(*appends) == 60_000


AT_LEFT = {
    "lpush": lists.push_command(KEY, [b"\x00"], is_right=False),
    "lpush of cache": as_cache(lists.push_command(KEY, [b"\x00"], is_right=False)),
    "lpush as a step": FORMS["step"](lists.push_command(KEY, [b"\x00"], is_right=False)),
    "linsert": (lists.INSERT, KEY, b"\x03", b"\x00", False),
    "lmove": (lists.MOVE, KEY, KEY, True, False),
}


@pytest.mark.parametrize("write", AT_LEFT)
def test_a_log_that_grows_at_its_left_end_is_refused_to_its_followers_until_that_item_is_gone(write):
    planes = DataPlanes()

    def followed_after(*commands):
        for command in commands:
            planes.send("n1", command, partition=home((kv.GET, KEY)))
            planes.settle()
        return logs.entries_after(planes.replica("n1", KEY).engine.keys, KEY, None, 0)

    items, trim = [b"\x01", b"\x02", b"\x03", b"\x04"], (lists.TRIM, KEY, 1, -1)
    first, _, _ = followed_after(lists.push_command(KEY, items, is_right=True), trim, trim)
    assert "left end" in followed_after(AT_LEFT[write]).text
    assert followed_after(trim)[0] == first


@pytest.mark.parametrize("is_logged", [False, True])
def test_a_new_leader_logs_the_level_only_if_the_old_one_has_not(is_logged):
    planes = DataPlanes(level=OLDEST_LEVEL)
    planes.settle()
    assert planes.replica("n1", KEY).engine.level == 0, "a node of the previous release would not know the entry"
    if not is_logged:
        planes.cuts.add("n1")
    planes.table = replace(planes.change(), level=FEATURE_LEVEL)
    planes.adopt()
    planes.settle()
    planes.cuts.add("n1")
    planes.fence("n1")
    planes.change(leader="n2", in_sync=planes.in_sync("n2", "n3"))
    planes.adopt("n2", "n3")
    planes.run(1.0)
    for replica in (planes.replica("n2", KEY), planes.replica("n3", KEY)):
        assert (replica.engine.level, replica.log.last) == (FEATURE_LEVEL, 3), "the two no-ops, and the level"
