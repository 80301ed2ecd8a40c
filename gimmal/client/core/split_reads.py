"""Collects the results of a read whose parts go to the read ports of several leaders, such as those of a `get_many`.

The call gets its results only when all leaders have sent theirs. Otherwise it is unchanged, and takes the ordinary way.
"""

from typing import Any

from gimmal.client.core.calls import Call
from gimmal.errors import RemoteProtocolError
from gimmal.wire.direct_reads import DirectRead


class SplitRead:
    """A call, and the results that it has so far by the index of their part."""

    def __init__(self, call: Call[Any]) -> None:
        self.call = call
        self.results: dict[int, Any] = {}


class Share:
    """The parts of a call that one node leads."""

    def __init__(self, whole: SplitRead) -> None:
        self._whole = whole
        self._indexes: list[int] = []
        self._reads: list[DirectRead] = []

    def add(self, index: int, read: DirectRead) -> None:
        self._indexes.append(index)
        self._reads.append(read)

    @property
    def request(self) -> object:
        """What the frame to the node has."""
        return self._reads[0] if len(self._reads) == 1 else self._reads

    def complete(self, replies: list[Any]) -> None:
        """Take the one reply of the node, as `Call.complete` does. Raises RemoteProtocolError if it is malformed."""
        results = replies if len(self._reads) == 1 else replies[0]
        if not isinstance(results, (list, tuple)) or len(results) != len(self._reads):
            raise RemoteProtocolError("the reply has another number of results than the request has reads")
        found, call = self._whole.results, self._whole.call
        for position, index in enumerate(self._indexes):
            found[index] = results[position]
        if len(found) == len(call.parts):
            call.complete([found[index] for index in range(len(found))])


def by_leader(
    call: Call[Any], routes: list[tuple[str, Any, Call[Any] | Share]]
) -> list[tuple[str, object, Call[Any] | Share]]:
    """Join the address and the read of each part of a call into one request for each address."""
    whole = SplitRead(call)
    share_by_address: dict[str, Share] = {}
    for index, (address, read, _) in enumerate(routes):
        if address not in share_by_address:
            share_by_address[address] = Share(whole)
        share_by_address[address].add(index, read)
    return [(address, share.request, share) for address, share in share_by_address.items()]
