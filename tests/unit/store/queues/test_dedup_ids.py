"""`DedupIds` behaves like a dict, and a frozen copy never changes."""

import sys

import pytest
from hypothesis import given, strategies as st

from gimmal.store.queues import dedup
from gimmal.store.queues.dedup import DedupIds, Original

IDS = [b"%d" % number for number in range(10)]


def items_of(blocks: list[dict[bytes, Original]]) -> list[tuple[bytes, Original]]:
    return [item for block in blocks for item in block.items()]


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(IDS), st.booleans()), min_size=10))
def test_ids_keep_their_order_and_copies_keep_their_ids(steps: list[tuple[bytes, bool]]) -> None:
    ids, model, copies = DedupIds(), dict[bytes, Original](), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dedup, "BLOCK_MAX", 3)
        for number, (dedup_id, freezes) in enumerate(steps, 1):
            if freezes:
                copies.append((ids.freeze(), list(model.items())))
            assert (dedup_id in ids, ids.original_of(dedup_id)) == (dedup_id in model, model.get(dedup_id, (0, 0)))
            if ids.remove(dedup_id):
                del model[dedup_id]
            else:
                ids.add(dedup_id, number, 2 * number)
                model[dedup_id] = number, 2 * number
            assert (len(ids), list(ids), list(ids.items())) == (len(model), list(model), list(model.items()))
            assert not model or ids.oldest() == next(iter(model))
    for blocks, expected in copies:
        assert items_of(blocks) == expected


def filled(count: int) -> DedupIds:
    ids = DedupIds()
    for number in range(count):
        ids.add(b"%d" % number, number + 1, 1)
    return ids


def test_copies_share_the_blocks_that_have_not_changed() -> None:
    ids = filled(3 * dedup.BLOCK_MAX)
    before = ids.freeze()
    ids.remove(ids.oldest())
    assert [old is new for old, new in zip(before, ids.freeze(), strict=True)] == [False, True, True]


def test_a_block_frees_the_space_of_removed_ids() -> None:
    ids = filled(dedup.BLOCK_MAX)
    while len(ids) > 1:
        ids.remove(ids.oldest())
    assert sys.getsizeof(ids.freeze()[0]) < 1_000
