"""The calls on lists, on Python lists, and random calls for them."""

from random import Random
from typing import Any

from gimmal.errors import InvalidArgument

NAMES = frozenset(
    ["lpush", "rpush", "lpop", "rpop", "llen", "lrange", "lindex", "lpos", "lset", "linsert", "lrem", "ltrim"]
)


class ListModel:
    """Each method gets the items of the key, and changes them in place."""

    def rpush(self, items: list[Any], *new: Any, xx: bool = False) -> int:
        items += new if items or not xx else ()
        return len(items)

    def lpush(self, items: list[Any], *new: Any, xx: bool = False) -> int:
        items[:0] = new[::-1] if items or not xx else ()
        return len(items)

    def lpop(self, items: list[Any], count: int | None = None, index: int = 0) -> Any:
        popped = [items.pop(index) for _ in range(min(count or 1, len(items)))]
        return None if not popped else popped if count else popped[0]

    def rpop(self, items: list[Any], count: int | None = None) -> Any:
        return self.lpop(items, count, -1)

    def llen(self, items: list[Any]) -> int:
        return len(items)

    def lrange(self, items: list[Any], start: int, end: int) -> list[Any]:
        start, end = (index + len(items) if index < 0 else index for index in (start, end))
        return [item for index, item in enumerate(items) if start <= index <= end]

    def lindex(self, items: list[Any], index: int) -> Any:
        return items[index] if -len(items) <= index < len(items) else None

    def lpos(self, items: list[Any], item: Any, rank: int = 1, count: int | None = None, maxlen: int = 0) -> Any:
        searched = list(enumerate(items))[:: 1 if rank > 0 else -1][: maxlen or None]
        found = [index for index, other in searched if other == item][abs(rank) - 1 :]
        return next(iter(found), None) if count is None else found[: count or None]

    def lset(self, items: list[Any], index: int, item: Any) -> bool:
        if not -len(items) <= index < len(items):
            raise InvalidArgument
        items[index] = item
        return True

    def linsert(self, items: list[Any], where: str, pivot: Any, item: Any) -> int:
        if pivot not in items:
            return -1 if items else 0
        items.insert(items.index(pivot) + (where == "AFTER"), item)
        return len(items)

    def lrem(self, items: list[Any], count: int, item: Any) -> int:
        found = self.lpos(items, item, -1 if count < 0 else 1, abs(count))
        items[:] = [other for index, other in enumerate(items) if index not in found]
        return len(found)

    def ltrim(self, items: list[Any], start: int, end: int) -> bool:
        items[:] = self.lrange(items, start, end)
        return True


def list_calls(rng: Random, size: int, *, count_max: int) -> list[tuple[str, tuple[Any, ...], dict[str, Any]]]:
    """Return calls to choose from, for lists of about `size` items. A pop or `lpos` returns at most `count_max`."""
    items = tuple(rng.choice([1, 2, "text", "long" * 9, rng.randrange(size)]) for _ in range(3))
    index, count = rng.randint(-size, size), rng.choice([None, rng.randint(1, count_max)])
    search = rng.choice([1, 1, 2, -1, -2]), count, rng.choice([0, 0, size // 2])
    return [
        *[(name, items[: rng.randint(1, 3)], {"xx": rng.random() < 0.1}) for name in ("lpush", "rpush")] * 3,
        *[("linsert", (rng.choice(["BEFORE", "AFTER"]), *items[:2]), {})] * 3,
        (rng.choice(["lpop", "rpop"]), (count,), {}),
        ("lrem", (rng.randint(-3, 3), items[0]), {}),
        ("ltrim", rng.choice([(0, abs(index)), (-abs(index), -1), (index, rng.randint(-size, size)), (1, -2)]), {}),
        ("lset", (index // 4, items[0]), {}),
        ("lpos", (items[0], *search), {}),
        ("lrange", rng.choice([(0, -1), (index, rng.randint(-size, size))]), {}),
        ("lindex", (index,), {}),
        ("llen", (), {}),
    ]
