"""The random numbers of a node."""

import os

import pytest

from gimmal.node.run import BufferedRandom


@pytest.mark.parametrize("bits", [0, 1, 48, 64, 65, 200])
def test_numbers_use_all_of_their_bits_and_no_more(bits: int) -> None:
    rng = BufferedRandom()
    assert max(rng.getrandbits(bits).bit_length() for _ in range(200)) == bits


def test_numbers_are_not_repeated_and_share_system_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    urandom = os.urandom

    def counted(size: int) -> bytes:
        sizes.append(size)
        return urandom(size)

    monkeypatch.setattr(os, "urandom", counted)
    rng = BufferedRandom()
    assert len({rng.getrandbits(64) for _ in range(2_000)}) == 2_000
    assert len(sizes) == 4
