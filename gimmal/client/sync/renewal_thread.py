"""The thread that renews the leases of a blocking client. It starts with the first one, and ends with the client."""

import contextlib
import math
import threading
import time
import weakref
from collections.abc import Callable
from queue import Empty, SimpleQueue

from gimmal.client.flows import BackgroundStep
from gimmal.client.keys.leases import Lease, Renewals


class RenewalThread:
    """Passes each renewal to `post`, a method of the network client. It does not keep that alive."""

    def __init__(self, post: Callable[[BackgroundStep], None]) -> None:
        added = self._added = SimpleQueue[Lease | None]()
        self._find_post = weakref.WeakMethod(post, lambda _: added.put(None))
        self._is_started = threading.Lock()

    def add(self, lease: Lease) -> None:
        """Renew a lease for as long as it `is_renewed`."""
        self._added.put(lease)
        if self._is_started.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="gimmal-renewal", daemon=True).start()
            except RuntimeError:  # there is no room for a thread now
                self._is_started.release()
                raise

    def stop(self) -> None:
        """Let the thread end."""
        self._added.put(None)

    def _run(self) -> None:
        renewals = Renewals()
        while self._receive(renewals):
            for call in renewals.take_due(time.monotonic()):
                if (post := self._find_post()) is not None:
                    post(BackgroundStep(call))
                del post

    def _receive(self, renewals: Renewals) -> bool:
        """Wait for a new lease, or until one is due. Return False at the end."""
        wait_s = renewals.next_at() - time.monotonic()
        with contextlib.suppress(Empty):
            if (lease := self._added.get(timeout=None if wait_s == math.inf else max(0.0, wait_s))) is None:
                return False
            renewals.add(lease, time.monotonic())
        return True
