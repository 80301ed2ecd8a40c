"""The thread that renews the leases of a blocking client. It starts with the first one, and ends with the client."""

import contextlib
import logging
import math
import queue
import threading
import weakref
from collections import deque
from collections.abc import Callable

from gimmal.client.calls.flows import BackgroundStep
from gimmal.client.keys.leases import WAIT_MAX_S, Lease, Renewable, Renewals, claimed_in, end_all
from gimmal.system.calls import read_clock_with_sleep
from gimmal.wire.quoting import quoted

logger = logging.getLogger("gimmal.client")


class RenewalThread:
    """Passes each renewal to `post`, a method of the network client. Only a lease keeps that alive."""

    def __init__(self, post: Callable[[BackgroundStep], None]) -> None:
        # Looked up now: gevent may have replaced the class since the import, and the original blocks all greenlets.
        goes_on = self._goes_on = queue.SimpleQueue[bool]()  # each item wakes the thread
        self._find_post = weakref.WeakMethod(post, lambda _: goes_on.put(False))  # noqa: FBT003
        self._added = deque[tuple[weakref.ref[Renewable], float]]()
        self._held: dict[Renewable, object] = {}
        self._wakes_at = math.inf
        self._is_started = threading.Lock()

    def add(self, lease: Renewable, client: object) -> None:
        """Renew a lease of a client until its `end`."""
        lease.begin(self._held, client)
        now = read_clock_with_sleep()
        self._added.append((weakref.ref(lease), now))
        if lease.next_renewal_at(now) < self._wakes_at:  # most locks end before that, and cost no switch of threads
            self._goes_on.put(True)  # noqa: FBT003
        if self._is_started.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="gimmal-renewal", daemon=True).start()
            except RuntimeError as error:  # as in `atexit` from Python 3.12 on. The caller has its key already
                self._is_started.release()
                logger.warning("the lease of %s is not renewed: %s", quoted(lease.key), error)

    def claimed(self) -> list[Lease]:
        """Return the leases of the client's locks, and of other keys that it has claimed."""
        return claimed_in(self._held)

    def stop(self) -> None:
        """Let the thread end."""
        end_all(self._held)
        self._goes_on.put(False)  # noqa: FBT003

    def _run(self) -> None:
        renewals = Renewals()
        while self._wait():
            self._wakes_at = math.inf  # first, so that a lease is either taken now or wakes the thread again
            self._take_added(renewals)
            for call in renewals.take_due(read_clock_with_sleep()):
                if (post := self._find_post()) is not None:
                    with contextlib.suppress(RuntimeError):  # it was sent, but no thread can wait for its reply now
                        post(BackgroundStep(call))
                del post
            self._wakes_at = renewals.next_at()

    def _take_added(self, renewals: Renewals) -> None:
        while self._added:
            find, added_at = self._added.popleft()
            if (lease := find()) is not None and lease.is_renewed:
                renewals.add(lease, added_at)

    def _wait(self) -> bool:
        """Wait until a lease is due, or `add` has an earlier one. Return False at the end."""
        wait_s = self._wakes_at - read_clock_with_sleep()
        with contextlib.suppress(queue.Empty):
            return self._goes_on.get(timeout=None if wait_s == math.inf else min(max(0.0, wait_s), WAIT_MAX_S))
        return True
