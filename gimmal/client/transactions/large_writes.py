"""Commits a write to a collection that has too many members for one command: `gimmal.client.collections.parts`."""

import os
from functools import partial

from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import Flow
from gimmal.client.collections.parts import total_of
from gimmal.client.transactions.commit import commit_with_results
from gimmal.errors import GimmalError, WrongType
from gimmal.store.transactions.commands import ID_BYTES
from gimmal.types import Command
from gimmal.wire.quoting import quoted, with_key


def write_together(commands: Commands, parts: list[Command]) -> Flow[int]:
    """Apply the parts of a write atomically, and return the result of the whole."""
    code, key, *_ = parts[0]
    results = yield from commit_with_results(list(map(commands.part, parts)), partial(os.urandom, ID_BYTES))
    if isinstance(refusal := results[0], GimmalError):  # what refuses the first part refuses them all
        reason = "it holds another kind of value" if isinstance(refusal, WrongType) else "the offset would leave a gap"
        raise with_key(type(refusal)(f"cannot write to key {quoted(key)}: {reason}"), key)
    return total_of(code, results)
