"""The result of an entry depends only on replicated state: replicas with different pasts give the same replies.

`tests.harness.replicas.pasts` has the replicas, and `tests.harness.entries` draws entries from all rows.
A new representation needs its sizes in `tests.harness.small_sizes`, and nothing else.
"""

import functools
import os
import re
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from gimmal.store import lists
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.queues.group import Group
from gimmal.store.queues.shard import Shard
from gimmal.store.queues.time_index import TimeIndex
from gimmal.store.sessions import ReplyCache
from gimmal.wire import limits
from gimmal.wire.commands import keys_of
from tests.changes import changed
from tests.harness import small_sizes
from tests.harness.entries import Entries
from tests.harness.replicas.pasts import SIZES, outcome_of

ROOT = Path(__file__).parents[3]
ENTRIES = 2_000
SEEDS = range(12)


@pytest.mark.parametrize(
    "seed", [seed if seed in (1, 2) else pytest.param(seed, marks=pytest.mark.slow) for seed in SEEDS]
)
def test_replicas_with_different_pasts_agree(seed):
    outcome_of(seed, ENTRIES)


@pytest.mark.slow
def test_another_process_agrees_that_runs_the_source_and_has_other_hashes():
    program = f"import tests.harness.replicas.pasts as p; print(*[p.outcome_of(n, {ENTRIES}) for n in (0, 1)])"
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "7"}
    theirs = subprocess.check_output([sys.executable, "-P", "-c", program], env=environment, text=True)
    assert theirs.split() == [outcome_of(seed, ENTRIES) for seed in (0, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_no_reply_depends_on_the_size_of_blocks(seed):
    larger = {path: 2 * size + 1 for path, size in small_sizes.BLOCKS.items()}
    assert not is_changed_by(SIZES | larger, seed)


# -- the test itself


UNSHRUNK = {
    # bounds of arguments, which no state changes
    *("ATOMIC_MAX", "CHANNEL_BYTES_MAX", "CONSUME_MAX", "FIELD_AND_VALUE_BYTES_MAX", "INTEGER_MAX", "KEY_BYTES_MAX"),
    *("LEASE_MS_MAX", "MEMBER_BYTES_MAX", "OPERATIONS_MAX", "PARTITIONS_MAX", "PAUSE_MS_MAX", "PRIORITY_MAX"),
    *("PRODUCE_MAX", "PUBLISH_MAX", "QUEUE_NAME_BYTES_MAX", "REASON_BYTES_MAX", "SCHEDULE_PAYLOAD_BYTES_MAX"),
    *("SCHEDULE_RULE_BYTES_MAX", "SET_MANY_BYTES_MAX", "SHARD_KEY_BYTES_MAX", "SKIPPED_NUMBER_MAX", "TTL_MS_MAX"),
    *("TRANSACTION_HOLD_MS_MAX", "TRANSACTION_STEPS_MAX", "VALUE_BYTES_MAX", "WAIT_MS_MAX", "POSITION_BYTES_MAX"),
    "LISTED_TENANTS_MAX",
    # small already, shrunk under another name, or for reads of a leader
    *("PAUSES_MAX", "ENDINGS_MAX", "RECENT_CHANGES_MAX", "DIGEST_TURN_MAX", "LISTED_GROUPS_MAX"),
}


def test_each_limit_of_the_store_is_shrunk_or_listed():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "gimmal/store").rglob("*.py"))
    used = set(re.findall(r"\blimits\.(\w+_MAX)\b", source))
    assert used - {path.rpartition(".")[2] for path in SIZES} == UNSHRUNK, "add a new limit to `small_sizes`"


@functools.cache
def history_of(seed):
    """Return the entries of a seed, and the reply to each."""
    engine, history = Engine(Footprint()), []
    entries = Entries(Random(seed), engine)
    with small_sizes.shrunk(SIZES):
        while len(history) < ENTRIES:
            history += [(entry, engine.apply(seq, entry)) for seq, entry in enumerate(entries.draw(), len(history) + 1)]
    return history, engine.digest()


def is_changed_by(sizes, seed):
    (history, digest), engine = history_of(seed), Engine(Footprint())
    with small_sizes.shrunk(sizes):
        has_other_reply = any(engine.apply(seq, entry) != reply for seq, (entry, reply) in enumerate(history, 1))
    return has_other_reply or engine.digest() != digest


@pytest.mark.slow
@pytest.mark.parametrize("sign", [-1, 1], ids=["at", "above"])
@pytest.mark.parametrize("path", small_sizes.LIMITS)
def test_the_entries_reach_each_limit(path, sign):
    """If a slightly lower limit changes the outcome, an entry was at the limit. If a higher one does, it was above."""
    step = max(4, SIZES[path] // 8) if "BYTES" in path else 1
    assert any(is_changed_by(SIZES | {path: SIZES[path] + sign * step}, seed) for seed in range(100))


def _counts_real_blocks(rank_work):
    return lambda found, **_: rank_work(found, by_length=False)


def _takes_from_one_block(take):
    return lambda index, now_ms, count: take(index, now_ms, min(count, len(index._blocks[0])) if index._blocks else 0)


def _counts_unfreed_messages(is_full_for):
    return lambda shard, *more: is_full_for(shard, *more) or len(shard.messages) > 40


def _counts_unswept_replies(sweep):
    return lambda cache: len(cache.replies) < limits.SESSION_REPLIES_MAX - 1 and sweep(cache)


def _grants_in_the_order_of_a_dict(take_ready):
    def instead(group, *more, **options):
        numbers, order = take_ready(group, *more, **options), list(group.requeued)
        return sorted(numbers, key=lambda number: order.index(number) if number in order else -1)

    return instead


def _reads_remove_expired_keys(read):
    def instead(engine, now_ms, command):
        for key in keys_of(command):
            engine.keys.live(key, now_ms)
        return read(engine, now_ms, command)

    return instead


@pytest.mark.slow
@pytest.mark.source_only
@pytest.mark.parametrize(
    "change",
    [
        (lists, "rank_work", _counts_real_blocks),
        (TimeIndex, "take", _takes_from_one_block),
        (Shard, "is_full_for", _counts_unfreed_messages),
        (ReplyCache, "sweep", _counts_unswept_replies),
        (Group, "_take_ready", _grants_in_the_order_of_a_dict),
        (Engine, "read", _reads_remove_expired_keys),
    ],
    ids=lambda change: change[-1].__name__.strip("_"),
)
def test_a_dependence_on_local_state_is_detected(change):
    with changed((change,)), pytest.raises(AssertionError, match="differ"):
        [outcome_of(seed, ENTRIES) for seed in range(60)]  # it ends at the first difference
