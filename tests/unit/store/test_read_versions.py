"""A read version shows every change of its key, and hardly any change of another one."""

from random import Random

import pytest

from gimmal.store import keys as kv, members, snapshot
from gimmal.store.changes import CHECKSUMS_BYTES_MAX
from gimmal.store.collection import SET
from gimmal.store.engine import backup_chunks
from gimmal.store.key_state import version_of
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.transactions.read_versions import EXACT_CHECK, TRACK_CHANGES, VERSIONED
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.messages import Refusal
from tests.unit.store.test_transactions import Partition

ADD = members.put_members_command(b"k", SET, (b"member", b""))
REMOVE = members.REMOVE_MEMBERS, b"k", SET, (b"member",)


class Tracked(Partition):
    """A partition that records its changes."""

    def __init__(self) -> None:
        super().__init__()
        self.apply(TRACK_CHANGES)

    def check_of(self, key: bytes = b"k") -> Command:
        (read_version,), _, _ = self.engine.read(self.now_ms, (VERSIONED[kv.EXISTS], key))
        return EXACT_CHECK, key, *read_version

    def passes(self, check: Command) -> bool:
        refusal, _, _ = self.commit(check)
        assert refusal in (0, Refusal.CONFLICT)
        return not refusal

    def set(self, key: bytes = b"k", ttl_ms: int = 0) -> None:
        self.apply(*kv.set_command(key, b"\x01", ttl_ms=ttl_ms))

    def remove_others(self, count: int) -> None:
        for _ in range(count):
            self.set(b"other")
            self.apply(*kv.delete_command(b"other"))


@pytest.mark.parametrize(
    "removal", [REMOVE, kv.delete_command(b"k"), (kv.EVICT, b"k", 0), (kv.DELETE_FOUND, (b"k",), -1, 0)]
)
def test_a_key_that_is_created_and_removed_fails_a_check(removal: Command) -> None:
    partition = Tracked()
    check = partition.check_of()
    assert partition.passes(check)
    partition.apply(*ADD)
    partition.apply(*removal)
    assert partition.apply(TRACK_CHANGES) is False
    assert (partition.passes(check), partition.prepare(check)[0]) == (False, Refusal.CONFLICT)
    assert partition.passes(kv.check_command(b"k", version=0)), "the check of a version ignores read versions"
    assert partition.passes(partition.check_of())


def test_a_time_to_live_that_is_set_and_removed_fails_a_check_and_keeps_the_version() -> None:
    partition = Tracked()
    partition.set()
    first = partition.check_of()
    assert (partition.apply(kv.PERSIST, b"k"), partition.passes(first)) == (False, True)
    partition.apply(*kv.set_ttl_command(b"k", ttl_ms=500))
    second = partition.check_of()
    partition.apply(kv.PERSIST, b"k")
    assert (partition.passes(first), partition.passes(second)) == (False, False)
    assert partition.passes(kv.check_command(b"k", version=first[2]))


def test_a_key_that_has_expired_and_is_still_stored_fails_a_check() -> None:
    partition = Tracked()
    missing = partition.check_of()
    partition.set(ttl_ms=100)
    existing = partition.check_of()
    partition.now_ms += 100
    assert (partition.passes(missing), partition.passes(existing)) == (False, False)


@pytest.mark.parametrize("is_collection", [False, True])
def test_a_key_that_is_restored_with_its_version_fails_a_check(is_collection: bool) -> None:
    partition = Tracked()
    partition.apply(*ADD) if is_collection else partition.set()
    check, record = partition.check_of(), partition.engine.keys.records[b"k"]
    partition.apply(*kv.delete_command(b"k"))
    _, key, kind, pairs, *_ = ADD
    load_collection = members.LOAD_COLLECTION, key, kind, pairs, 0, version_of(record)
    partition.apply(*load_collection if is_collection else (kv.LOAD, (key, record, 0)))
    assert (partition.engine.keys.records[b"k"], partition.passes(check)) == (record, False)


def test_a_check_fails_when_the_changes_since_its_read_are_forgotten() -> None:
    partition = Tracked()
    partition.set(b"existing")
    changed, missing, existing = [partition.check_of(key) for key in (b"k", b"missing", b"existing")]
    partition.apply(*ADD)
    partition.apply(*REMOVE)
    partition.remove_others(limits.RECENT_CHANGES_MAX - 1)
    assert [partition.passes(check) for check in (changed, missing, existing)] == [False, True, True]
    partition.remove_others(1)
    assert [partition.passes(check) for check in (changed, missing, existing)] == [False, False, True]
    assert partition.engine.keys.changes is not None
    assert len(partition.engine.keys.changes.removed.checksums) == CHECKSUMS_BYTES_MAX


def test_a_partition_that_has_lost_its_data_accepts_no_earlier_read_version() -> None:
    check, empty = Tracked().check_of(), Partition()
    assert empty.commit(check)[0] == Refusal.CONFLICT
    empty.apply(SKIP_NUMBERS, 1_000_000)
    empty.apply(TRACK_CHANGES)
    assert empty.commit(check)[0] == Refusal.CONFLICT
    assert not Tracked().passes((EXACT_CHECK, b"k", 0, limits.INTEGER_MAX))


@pytest.mark.slow
def test_few_checks_fail_without_need_while_other_keys_expire() -> None:
    """100 keys expire in each second, and each check is held for 100 ms. Half of the checked keys exist."""
    partition, rng, checks, failures = Tracked(), Random(0), list[Command](), 0
    for number in range(3_000):
        expiring, checked = rng.randbytes(8), rng.randbytes(8)
        partition.set(expiring, ttl_ms=10)
        partition.now_ms += 10
        assert partition.apply(kv.EXPIRE, expiring, partition.seq)
        if number % 2:
            partition.set(checked)
        checks.append(partition.check_of(checked))
        failures += number >= 10 and not partition.passes(checks[number - 10])
    assert failures == 0


def test_a_snapshot_has_the_changes_and_a_backup_does_not() -> None:
    partition = Tracked()
    partition.set(b"existing")
    checks = [partition.check_of(key) for key in (b"k", b"existing", b"missing")]
    for command in (ADD, REMOVE, kv.set_ttl_command(b"existing", ttl_ms=500)):
        partition.apply(*command)
    before = partition.engine
    partition.reload(snapshot.chunks(before.freeze(), 64))
    assert partition.engine.digest() == before.digest()
    assert [partition.passes(check) for check in checks] == [False, False, True]
    partition.reload(backup_chunks(before, 64, 10))
    assert partition.engine.keys.changes is None


@pytest.mark.parametrize("fields", [(1, b"", 1), (0, b"", 1, b""), (1, b"", 1, bytes(CHECKSUMS_BYTES_MAX + 1))])
def test_malformed_changes_in_a_snapshot_are_refused(fields: tuple[object, ...]) -> None:
    with pytest.raises(ValueError, match="malformed changes"):
        snapshot.SnapshotReader().take((0, ((snapshot.HEAD, 0, 0, 0, 0, 0), (snapshot.CHANGES, *fields))))
