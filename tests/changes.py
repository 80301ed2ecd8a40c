"""Replaces functions of the product during a test."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypeAlias

from tests.compiled import is_compiled, is_patchable

Change: TypeAlias = tuple[Any, str, Callable[[Any], Any]]
"""A replacement: (owner, name of its function, function that makes the replacement from the original)."""


class NeedsSourceError(Exception):
    """Compiled code would ignore a replacement, so a test would check something other than it claims."""


@contextmanager
def changed(changes: tuple[Change, ...]) -> Iterator[None]:
    """Apply the replacements, and restore the originals at the end.

    Raises:
        NeedsSourceError: compiled code would ignore one of them.
    """
    with ExitStack() as undo:
        for owner, name, instead in changes:
            original = getattr(owner, name)
            replacement = instead(original)
            if is_compiled(owner) and not is_patchable(owner, name, replacement):
                raise NeedsSourceError(
                    f"cannot replace {name} of {owner!r}, because it is compiled. "
                    "Run this without COMPILED=1, or mark the test as source_only"
                )
            undo.callback(setattr, owner, name, original)
            setattr(owner, name, replacement)
        yield
