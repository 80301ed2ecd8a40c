"""Marks the entries of cached functions and cache adapters as evictable, if the cluster's feature level allows it.

The application has not asked for that mark, so it must not get an error from a cluster that is still being upgraded.
The client tries the marked write first, because that is what makes a local store enable the feature level.
"""

import logging
from collections.abc import Callable
from typing import TypeVar

from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.flows import Flow
from gimmal.errors import FeatureNotEnabled
from gimmal.store.cache import SET_CACHE, as_cache
from gimmal.wire.commands import COMMANDS

T = TypeVar("T")

logger = logging.getLogger("gimmal.client")


def has_cache_marks(core: ClientCore) -> bool:
    """Return whether the cluster has enabled the commands for cache, as far as a client knows."""
    return core.table is not None and core.table.level >= COMMANDS[SET_CACHE].level


class CacheWrites:
    """The writes of entries by one client. After a refusal they are plain, until the cluster enables the marks."""

    def __init__(self) -> None:
        self._was_refused = False

    def write(self, plain: Call[T], current_core: Callable[[], ClientCore]) -> Flow[T]:
        """Return the result of a call that sets keys, and mark them as cache if possible."""
        result: T
        if not self._was_refused or has_cache_marks(current_core()):
            parts = [(partition, as_cache(command)) for partition, command in plain.parts]
            try:
                result = yield Call(parts, plain.decode, plain.user_keys)
            except FeatureNotEnabled as error:
                if not self._was_refused:
                    logger.warning("cache entries are stored as kept data for now (logged once): %s", error)
                self._was_refused = True
            else:
                return result
        result = yield plain
        return result
