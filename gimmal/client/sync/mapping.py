"""`KeyMap` lets blocking code use the keys under a prefix like a `dict`."""

from collections.abc import Callable, Iterator, MutableMapping
from typing import Any, Final

from gimmal.client.arguments import ProcessBound
from gimmal.client.collections import reads
from gimmal.client.commands import encode_key
from gimmal.errors import InvalidArgument

_ABSENT: Final = object()


class KeyMap(ProcessBound, MutableMapping[str, Any]):
    """The keys with a prefix, as a mutable mapping: `db.map("prefix:")`. Each access is a request to the cluster.

    If several clients `pop` the same key or call `popitem`, only one of them gets each value.

    A collection is returned as a copy: a dict of fields, a set, a dict of scores, or a list. Changing the copy does not
    change the key, and an assignment replaces the collection with a plain value.

    Iteration skips keys that are not UTF-8, but `len` and `clear` include them. An invalid key, for example one that is
    too long or is not a str, counts as absent. Only storing it raises an error.
    """

    def __init__(self, client: Any, prefix: str) -> None:
        if not isinstance(prefix, str):
            raise TypeError(f"the prefix of a map must be str, not {type(prefix).__name__}")
        self._client = client
        self._prefix = prefix

    def __getitem__(self, key: str) -> Any:
        return self._found(key, self._get)

    def __setitem__(self, key: str, value: Any) -> None:
        if not isinstance(key, str):
            raise TypeError(f"a key of a map must be str, not {type(key).__name__}")
        self._client.set(self._prefix + key, value)

    def __delitem__(self, key: str) -> None:
        if not self._is_possible(key) or not self._client.delete(self._prefix + key):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return self._is_possible(key) and self._client.exists(f"{self._prefix}{key}")

    def __iter__(self) -> Iterator[str]:
        seen: set[str] = set()
        for key in self._client.scan(self._prefix):
            if isinstance(key, str) and key not in seen:
                seen.add(key)
                yield key.removeprefix(self._prefix)

    def __len__(self) -> int:
        count: int = self._client.count(self._prefix)
        return count

    def clear(self) -> None:
        """Delete all keys under the prefix."""
        self._client.delete_prefix(self._prefix)

    def pop(self, key: str, default: Any = _ABSENT) -> Any:
        """Delete a key and return its value. Without such a key, return `default`, or raise KeyError if not given."""
        try:
            return self._found(key, self._pop)
        except KeyError:
            if default is _ABSENT:
                raise
            return default

    def popitem(self) -> tuple[str, Any]:
        """Delete any key and return it with its value. Raises KeyError if there is none."""
        for key in self:
            value = self._pop(self._prefix + key)
            if value is not _ABSENT:
                return key, value
        raise KeyError("popitem(): the mapping is empty")

    def __repr__(self) -> str:
        return f"<map of the keys under {self._prefix!r}>"

    def _found(self, key: str, read: Callable[[str], Any]) -> Any:
        value = read(self._prefix + key) if self._is_possible(key) else _ABSENT
        if value is _ABSENT:
            raise KeyError(key)
        return value

    def _get(self, key: str) -> Any:
        found = self._contents(key)
        return _ABSENT if found is None else found.value

    def _pop(self, key: str) -> Any:
        while (found := self._contents(key)) is not None:
            if self._client.delete(key, if_version=found.version):
                return found.value
        return _ABSENT

    def _contents(self, key: str) -> reads.Contents | None:
        client = self._client
        found: reads.Contents | None = client._run_pages(reads.contents(client._commands, client._values, key), None)
        return found

    def _is_possible(self, key: object) -> bool:
        if not isinstance(key, str):
            return False
        try:
            encode_key(self._prefix + key)
        except InvalidArgument:
            return False
        return True
