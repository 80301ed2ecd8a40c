"""Finds the nodes whose sockets have to be replaced, because they may have refused the key of this client.

After a refusal, ZeroMQ does not connect again. With a new socket, the client continues when its key has been added to
the access file. Meanwhile its errors have the reason.
"""

from collections import Counter
from typing import Final

from gimmal.client.core import ClientCore
from gimmal.client.diagnosis import Diagnosis, WrongKey
from gimmal.security.key_pairs import ClientKey

_REPLACE_AFTER_S: Final = 2.0
_PAUSE_MAX_S: Final = 5.0
"""Longer than the ZeroMQ handshake may take: otherwise a client would never connect to a very busy node."""

_CHECK_EVERY_S: Final = 0.25


class RefusedLinks:
    """The links that are not ready, with the time since when. Times are monotonic seconds.

    The pauses grow, unless the node has refused the key.
    """

    def __init__(self, key: ClientKey) -> None:
        self._key = key
        self._checks_at = 0.0
        self._unready_since: dict[str, float] = {}
        self._replaced_count: Counter[str] = Counter()
        self._diagnoses: dict[str, Diagnosis] = {}

    def check(self, core: ClientCore, now: float) -> list[str]:
        """Return the addresses whose sockets have to be replaced now."""
        if now < self._checks_at:
            return []
        self._checks_at = now + _CHECK_EVERY_S
        unready = [address for address, link in core.links.items() if not link.is_ready]
        self._unready_since = {address: self._unready_since.get(address, now) for address in unready}
        for address in self._diagnoses.keys() - set(unready):
            core.problem_by_address.pop(address, None)
            del self._replaced_count[address]
        self._diagnoses = {address: one for address, one in self._diagnoses.items() if address in unready}
        for address, diagnosis in self._diagnoses.items():
            reason = diagnosis.reason(address)
            if isinstance(reason, WrongKey):
                core.problem_by_address[address] = f"{address}: {reason}"
        due = [address for address, since in self._unready_since.items() if now - since >= self._pause_s(address)]
        for address in due:
            self._unready_since[address] = now
            self._replaced_count[address] += 1
            self._diagnoses[address] = Diagnosis([address], self._key)
        return due

    def _pause_s(self, address: str) -> float:
        diagnosis = self._diagnoses.get(address)
        if diagnosis is not None and isinstance(diagnosis.reason(address), WrongKey):
            return _REPLACE_AFTER_S
        return min(_REPLACE_AFTER_S * 2.0 ** min(self._replaced_count[address], 2), _PAUSE_MAX_S)
