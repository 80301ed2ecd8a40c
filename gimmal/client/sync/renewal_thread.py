"""The thread that renews the leases of a blocking client. It starts with the first one, and ends with the client."""

import contextlib
import logging
import math
import queue
import threading
import weakref
from collections.abc import Callable

from gimmal.client.flows import BackgroundStep
from gimmal.client.keys.leases import Renewable, Renewals
from gimmal.system.calls import read_clock_with_sleep
from gimmal.wire.quoting import quoted

logger = logging.getLogger("gimmal.client")


class RenewalThread:
    """Passes each renewal to `post`, a method of the network client. It does not keep that alive."""

    def __init__(self, post: Callable[[BackgroundStep], None]) -> None:
        # Looked up now: gevent may have replaced the class since the import, and the original blocks all greenlets.
        added = self._added = queue.SimpleQueue[Renewable | None]()
        self._find_post = weakref.WeakMethod(post, lambda _: added.put(None))
        self._is_started = threading.Lock()

    def add(self, lease: Renewable) -> None:
        """Renew a lease for as long as it `is_renewed`."""
        self._added.put(lease)
        if self._is_started.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="gimmal-renewal", daemon=True).start()
            except RuntimeError as error:  # as in `atexit` from Python 3.12 on. The caller has its key already
                self._is_started.release()
                logger.warning("the lease of %s is not renewed: %s", quoted(lease.key), error)

    def stop(self) -> None:
        """Let the thread end."""
        self._added.put(None)

    def _run(self) -> None:
        renewals = Renewals()
        while self._receive(renewals):
            for call in renewals.take_due(read_clock_with_sleep()):
                if (post := self._find_post()) is not None:
                    with contextlib.suppress(RuntimeError):  # it was sent, but no thread can wait for its reply now
                        post(BackgroundStep(call))
                del post

    def _receive(self, renewals: Renewals) -> bool:
        """Wait for a new lease, or until one is due. Return False at the end."""
        wait_s = renewals.next_at() - read_clock_with_sleep()
        with contextlib.suppress(queue.Empty):
            if (lease := self._added.get(timeout=None if wait_s == math.inf else max(0.0, wait_s))) is None:
                return False
            renewals.add(lease, read_clock_with_sleep())
        return True
