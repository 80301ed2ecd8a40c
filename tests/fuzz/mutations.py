"""Random changes of decoded structures and of bytes.

A fuzzer decodes a valid input, changes it here, and encodes it again with a correct checksum. So the change reaches the
code behind the checksum.
"""

from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, Final, TypeAlias

Path: TypeAlias = tuple[Any, ...]
"""The indexes and keys that lead to an item."""

NUMBERS: Final = (0, 1, -1, 2, 255, 256, 2**16, 2**31, 2**32, 2**53, 2**62, 2**63 - 1, 2**63, 2**64 - 1, -(2**63))
ODD_VALUES: Final[tuple[Any, ...]] = (
    *NUMBERS,
    *(None, True, False, 1.5, float("inf"), float("nan")),
    *("", "text", b"", b"\0", b"\xff" * 17, bytes(2_000)),
    *((), (0,), ((),), (None, None), (b"", 0, ""), {}, {"key": 1}),
)
"""Values that msgpack can encode."""


def mutated(tree: Any, rng: Random, odd_values: Sequence[Any] = ODD_VALUES) -> Any:
    """Return a tree of tuples, lists and dicts with one to three changes. The original is unchanged.

    An item is replaced by one of `odd_values`, a similar value or another item; or it is removed, repeated or nested.
    """
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        items = list(_items(tree, ()))
        path, item = rng.choice(items)
        _, other = rng.choice(items)
        tree = _replaced(tree, path, rng.choice((rng.choice(odd_values), other, *[_similar(item, rng)] * 2)))
    return tree


def mutated_bytes(data: bytes, rng: Random) -> bytes:
    """Return bytes with one part changed, removed, repeated or inserted, or without their end."""
    start = rng.randint(0, len(data))
    end = min(len(data), start + rng.choice((1, 1, 2, 8, 64)))
    part = data[start:end]
    if rng.random() < 0.1:
        return data[:start]
    others = b"", part * 2, bytes([byte ^ 1 << rng.randrange(8) for byte in part]), rng.randbytes(2) + part
    return data[:start] + rng.choice(others) + data[end:]


def _items(tree: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    yield path, tree
    if isinstance(tree, dict | list | tuple):
        for step, item in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _items(item, (*path, step))


def _replaced(tree: Any, path: Path, new: Any) -> Any:
    if not path:
        return new
    step, item = path[0], _replaced(tree[path[0]], path[1:], new)
    if isinstance(tree, dict):
        return {**tree, step: item}
    items = [*tree[:step], item, *tree[step + 1 :]]
    return items if isinstance(tree, list) else tuple(items)


def _similar(item: Any, rng: Random) -> Any:
    """Return a value that differs a little, and is likely to pass a check of its type."""
    if isinstance(item, bool):
        return not item
    if isinstance(item, int):
        return min(max(item + rng.choice((-1, 1, -item, item, 1_000)), min(NUMBERS)), max(NUMBERS))
    if isinstance(item, bytes):
        return mutated_bytes(item, rng)
    if isinstance(item, str):
        return mutated_bytes(item.encode(errors="replace"), rng).decode(errors="replace")
    if isinstance(item, dict) and item:
        removed = rng.choice(list(item))
        return {key: value for key, value in item.items() if key != removed}
    if isinstance(item, list | tuple) and item:
        at = rng.randrange(len(item))
        items = rng.choice(([*item[:at], *item[at + 1 :]], [*item[: at + 1], *item[at:]], [*item[::-1]], [item]))
        return items if isinstance(item, list) else tuple(items)
    return (item,)
