"""Reads keys of all kinds, for tests that compare a store with a copy of it."""

from typing import Any

from gimmal import Client
from gimmal.client.collections import reads


def contents_of(db: Client, prefix: str = "") -> dict[str, Any]:
    """Return the value or the members of each key with a prefix."""
    found = {key: db._run_pages(reads.contents(db._commands, db._values, key), None) for key in db.scan(prefix)}
    return {key: contents.value for key, contents in found.items() if contents is not None}
