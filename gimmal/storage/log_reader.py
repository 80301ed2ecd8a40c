"""Reads the log, and distinguishes incomplete writes from damage.

A power loss or the end of a process can leave an incomplete write: some of its bytes are missing or zeros, others not.
The frames in it were not synced, so no message has confirmed them, and the reader skips them with all that follows in
the segment. If another header or frame says that a missing frame had been synced, its bytes were damaged afterwards.
Then the reader continues behind the damage, and `damage` says where it is.
"""

from collections.abc import Iterable, Iterator, Mapping

from gimmal.errors import ConfigError
from gimmal.storage.frames import HEADER_BYTES, MARK_BYTES, Frame, Header, frame_at, frames_behind


class LogReader:
    """Reads segments in order. `headers` has those of all segments by number, and None for invalid ones.

    - `oldest`: the first frame that is needed. Segments before it are not read.
    - `next`: the number after that of the last valid frame.
    - `synced`: the last frame that is known to have been synced.
    - `skipped_bytes`: the size of the incomplete writes.
    - `damage`: where the first missing frame should be; empty if no synced frame is missing.
    - `first_missing`: the number of that frame.
    - `cluster`: the cluster id in the headers; empty if there is none.

    Raises:
        ConfigError: the segments belong to several clusters.
    """

    def __init__(self, headers: Mapping[int, Header | None]) -> None:
        valid = [header for header in headers.values() if header is not None]
        clusters = {header.cluster for header in valid}
        if len(clusters) > 1:
            raise ConfigError(
                "cannot read the stored replicas: their files belong to several clusters. Remove those that were "
                "copied from another data directory"
            )
        self.oldest = valid[-1].oldest if valid else 1
        self.next = self.oldest
        self.synced = max((header.synced for header in valid), default=0)
        self.skipped_bytes = 0
        self.damage = ""
        self.first_missing = 0
        self.cluster = clusters.pop() if clusters else b""
        self._headers = headers

    def payloads(self, first: int, segment: bytes) -> Iterator[bytes]:
        """Yield the payloads of the next segment, whose number is `first`."""
        if first > self.next:
            if self.synced >= self.next:
                self._on_damage(first, 0)
            self.next = first
        header = self._headers[first]
        # Each frame begins with the mark too.
        mark = header.mark if header is not None else segment[HEADER_BYTES : HEADER_BYTES + MARK_BYTES]
        position = min(HEADER_BYTES, len(segment))
        while (frame := frame_at(segment, position, mark)) is not None and frame.number == self.next:
            position = frame.end
            yield from self._accepted([frame])
        if position == len(segment):
            return
        following = [frame for frame in frames_behind(segment, position, mark) if frame.number > self.next]
        self.synced = max([self.synced, *(frame.synced for frame in following)])
        if self.synced >= self.next:
            self._on_damage(first, position)
            yield from self._accepted(following)
        else:
            self.skipped_bytes += len(segment) - position

    def _accepted(self, frames: Iterable[Frame]) -> Iterator[bytes]:
        for frame in frames:
            self.synced = max(self.synced, frame.synced)
            self.next = frame.number + 1
            if frame.payload:
                yield frame.payload

    def _on_damage(self, first: int, position: int) -> None:
        if not self.damage:
            self.damage = f"frame {self.next} is missing at offset {position} of segment {first:020}"
            self.first_missing = self.next
