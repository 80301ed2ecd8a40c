"""A session engine for which an unavailable cluster is an error: `SESSION_ENGINE = "gimmal.contrib.django.sessions"`.

Django's own engine for caches takes any error for a missing session, and logs the user out. Both use the same keys.
"""

from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache

from gimmal.contrib.django.cache import GimmalCache
from gimmal.errors import GimmalError


class SessionStore(cache.SessionStore):
    """A session in the cache `SESSION_CACHE_ALIAS`. It raises cluster errors even if the cache ignores them."""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._cache: Any = self._cache.strict() if isinstance(self._cache, GimmalCache) else self._cache

    def load(self) -> Any:
        """Return the data of the session. One that is missing or cannot be deserialized is replaced by a new one."""
        try:
            data = self._cache.get(self.cache_key)
        except GimmalError:
            raise
        except Exception:  # noqa: BLE001 - a serializer may raise anything
            data = None
        if data is None:
            self._session_key = None
            return {}
        return data

    aload = sync_to_async(load)
