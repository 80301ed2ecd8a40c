"""The write-ahead log, which makes the replicas of a node durable: recovery at the start, appends, and scrubbing.

A process reads the page cache, which may have data that is not on the disk: `gimmal.node.storage.journal`. So a node
first writes and syncs again what was not known to be synced. That is the end of the last segment, and takes no space.

After damage or an error of the disk, it writes a copy of all replicas instead. The new segments replace the earlier
ones when a later header says that those are not needed any more. Until then, a start that is interrupted leaves the
earlier ones valid, and the next start deletes its incomplete copy. Segments that the node could not read are never
deleted: it sets them aside. It also sets the whole log aside before it replaces a replica after accepted data loss,
because the log may have the only copy of the lost writes.

A start also writes a copy if the log is far larger than its data or slow to replay, because the node of a local store
may never run long enough for a rewrite. Without space for that copy, it continues the long log.

A write that finds the disk full first takes the space that was claimed for a rewrite, and then has the log thinned
(`gimmal.node.storage.thinning`). It waits only if neither helps.
"""

import contextlib
import logging
import secrets
from collections.abc import Iterable, Iterator
from math import inf
from typing import Final

from gimmal.errors import ConfigError, GimmalError
from gimmal.node.event_log import named_partitions
from gimmal.node.storage.files import VOID, DiskFull, SegmentStorage
from gimmal.node.storage.thinning import thin
from gimmal.replication.disk_space import DiskUsage
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import append_frame, state_parts
from gimmal.replication.log_rewrite import is_long, size_of
from gimmal.replication.stored_replicas import NEXT_PROCESS, StoredReplica, StoredReplicas
from gimmal.wire.segments import FORMAT, HEADER_BYTES, MARK_BYTES, LogReader, LogWriter, Tail, read_header

logger = logging.getLogger("gimmal.node")

_WRITE_BYTES = 1024 * 1024
_READING_PERCENT: Final = 80
"""The part of `WriteAheadLog.restore` that reads. The rest writes a copy, if one is needed."""

_COPY_BEGINS: Final = append_frame([])
"""The first message of the copy that a start writes. No other Append with number 0 is empty."""


def log_reader(files: SegmentStorage) -> LogReader:
    """Return a reader for a log. Raises ConfigError if one of its segments has another format."""
    return LogReader({first: read_header(files.read(first, HEADER_BYTES)) for first in files.segments()})


class WriteAheadLog:
    """The log of a node in `cluster`, which is empty until the node has one. Use `restore` before `append`.

    `is_deleted`: an earlier process has written a log, and its files are missing. `last_frame`: an earlier process has
    stopped in order, and its `synced_frame` was this one.

    - `replicas`: those that were read, by partition.
    - `is_damaged`: whether synced messages are missing, so that some replicas lack their last entries, or all.
    - `has_failed`: whether unsynced messages may be missing because of an error of the disk, as after a power loss.

    Raises:
        ConfigError: the log has an unknown format, or belongs to another cluster.
        LogError: the log cannot be read.
    """

    def __init__(self, files: SegmentStorage, cluster: bytes, *, is_deleted: bool = False, last_frame: int = 0) -> None:
        self._files = files
        reader = log_reader(files)
        if reader.cluster not in (b"", cluster):
            raise ConfigError(
                f"the replicas in {files.directory} belong to cluster {reader.cluster.hex()}, and the journal of the "
                f"node to {cluster.hex() or 'none'}. Put the journal of that cluster back, or save the replicas with: "
                f"gimmal backup FILE --from-data-dir {files.directory.parent}"
            )
        reader.synced = max(reader.synced, last_frame)
        self._last_frame = last_frame
        self.replicas: dict[int, StoredReplica] = {}
        self.is_damaged = self._is_deleted = is_deleted
        self.has_failed = files.has_failed()
        if self.has_failed:
            logger.warning("log %s: written anew after an error of the disk", files.directory)
        self._reader = reader
        self._writer = LogWriter()
        self._rewritten_from = self._writer.next
        self._must_drop = False  # the segments before `_rewritten_from`
        self._copies: list[int] = []  # the segments with which the copies of earlier starts begin
        self._appended = 0  # the number of the last write
        self._set_aside_for = 0  # the number of the last write with void replicas; `append` may be repeated
        self._first_frames: list[bytes] = []  # precede those of the first write
        self._thinning_needs_bytes = 0.0  # the spare space with which thinning can remove more

    def restore(self, cluster: bytes) -> Iterator[int]:
        """Read the replicas, and return when they are on the disk. Yield the finished part in percent.

        If the log lacks messages, only the first `append` deletes the earlier files. By then the journal says so.

        Raises:
            LogError: the log cannot be read or written.
        """
        for percent in self.read():
            yield percent * _READING_PERCENT // 100
        self._set_aside_unreadable()
        if not (self.is_damaged or self.has_failed):  # else a start may have registered the replicas in its copy
            has_deleted, tail = self._delete_incomplete_copies(), self._reader.tail
            if self.replicas and tail is not None and not has_deleted:
                if self._should_shorten():
                    try:
                        yield from self._replace_with_copy(cluster)
                    except DiskFull as error:
                        logger.warning("log not shortened: %s", error)
                    else:
                        return
                self._continue(tail)
                return
        yield from self._replace_with_copy(cluster)

    def _should_shorten(self) -> bool:
        """Return whether the log has too many bytes or entries, and the disk seems to have space for a copy."""
        data_bytes = size_of(self.replicas)
        free_bytes, _ = self.space()
        entry_count = sum(replica.replayed for replica in self.replicas.values())
        return free_bytes > data_bytes and is_long(self.size_bytes(), entry_count, data_bytes)

    def _replace_with_copy(self, cluster: bytes) -> Iterator[int]:
        if self.replicas:
            for percent in self._write_replicas(cluster):
                yield _READING_PERCENT + percent * (100 - _READING_PERCENT) // 100
        self._must_drop = not self.replicas or self.is_damaged or self.has_failed
        if not self._must_drop:
            self._drop_earlier(cluster)
        for replica in self.replicas.values():
            replica.replayed = 0

    def read(self) -> Iterator[int]:
        """Read the replicas. Yield the finished part in percent."""
        files, reader, stored, read_bytes = self._files, self._reader, StoredReplicas(), 0
        segments, size_bytes = files.segments(), files.size_bytes()
        unreadable = ""
        for first in segments:
            if first >= reader.oldest:
                for payload in reader.payloads(first, files.content(first)):
                    stored.receive(payload)
                    if payload == _COPY_BEGINS:
                        self._copies.append(first)
                    before, read_bytes = read_bytes, read_bytes + len(payload)
                    if before * 100 // size_bytes < read_bytes * 100 // size_bytes:
                        yield read_bytes * 100 // size_bytes
            if stored.lacks_messages and not unreadable:
                unreadable = f"messages are missing or malformed in segment {first:020}"
        if reader.skipped_bytes:
            logger.warning("log %s: skipped %d bytes of incomplete writes", files.directory, reader.skipped_bytes)
        self.replicas = stored.replicas
        is_cut = reader.next <= self._last_frame
        self.is_damaged = self._is_deleted or bool(reader.damage) or stored.lacks_messages or is_cut
        if self.is_damaged:
            cut = f"it ends with frame {reader.next - 1}, and had {self._last_frame} when the node stopped"
            reason = "the folder was deleted" if self._is_deleted else reader.damage or unreadable or cut
            logger.error("log %s: damaged: %s", files.directory, reason)
        # The last segment may have no valid frame. Its file is kept until the new segments are complete.
        # The numbers of frames that were cut stay unused, so that an interrupted start does not hide the gap.
        next_number = max([reader.next, self._last_frame + 1, *(first + 1 for first in segments)])
        self._writer = LogWriter(next_number, reader.synced, reader.oldest)
        self._rewritten_from = self._writer.next

    @property
    def synced_frame(self) -> int:
        """The number of the last frame that is known to be on the disk."""
        return self._writer.synced

    def needs_any(self, segments: Iterable[int]) -> bool:
        """Return whether a start would need one of these segments, because no rewrite has replaced it."""
        return any(first >= self._writer.oldest for first in segments)

    def creates_files(self, writes: Iterable[DiskWrite]) -> bool:
        """Return whether `append` creates files for the first of these writes, a rewrite, or void replicas."""
        rewrites = self._must_drop or any(write.begins_rewrite or write.ends_rewrite or write.void for write in writes)
        return rewrites or self._writer.needs_segment or any(write.is_preparation for write in writes)

    def append(self, cluster: bytes, write: DiskWrite, *, frees_space: bool = True) -> None:
        """Append the messages of a turn, and return when the operating system has them.

        With `frees_space`, a full disk makes it thin the log, which takes about as long as reading it twice.

        Raises:
            DiskFull: there is no space. Repeat the call later.
            LogError: the messages cannot be written.
        """
        while True:
            try:
                self._append(cluster, write)
            except DiskFull:
                size_bytes = sum(map(len, write.frames)) if write.number > self._appended else 0
                if not (frees_space and self._free_space_for(size_bytes)):
                    raise
            else:
                return

    def _free_space_for(self, size_bytes: int) -> bool:
        """Try to free space for a write that has found the disk full. Return whether it is worth repeating."""
        files = self._files
        if files.claimed_bytes:
            files.claim(max(0, files.claimed_bytes - max(size_bytes, _WRITE_BYTES)))
            return True
        return self._thin() or files.borrow_for(size_bytes)

    def _thin(self) -> bool:
        """Remove obsolete messages from the log, unless that is known to be futile. Return whether it has shrunk."""
        files = self._files
        is_damaged = self._must_drop and not self._appended  # the first write replaces such a log
        if is_damaged or not files.segments() or files.spare_bytes() < self._thinning_needs_bytes:
            return False
        self.sync()
        self._writer.end_segment()
        before_bytes = files.size_bytes()
        self._thinning_needs_bytes = thin(files, lambda: log_reader(files), self._rewritten_from)
        freed_bytes = before_bytes - files.size_bytes()
        if freed_bytes > 0:
            logger.warning("log %s: thinned by %d KiB, because the disk is short", files.directory, freed_bytes >> 10)
        if 0 < (needed_bytes := self._thinning_needs_bytes) < inf:
            logger.error(
                "log %s: more can be freed with %d KiB of free space", files.directory, needed_bytes // 1024 + 1
            )
        return freed_bytes > 0

    def _append(self, cluster: bytes, write: DiskWrite) -> None:
        if self._must_drop:
            self._drop_earlier(cluster)
        if write.number <= self._appended:
            return
        if write.void and write.number > self._set_aside_for:
            self._set_aside_void(cluster, write.void)
            self._set_aside_for = write.number
        if write.claim_bytes < self._files.claimed_bytes:
            self._files.claim(write.claim_bytes)
        if write.thins:
            self._thin()
        if write.begins_rewrite:
            self._writer.end_segment()
            self._rewritten_from = self._writer.next
        if self._appended and self._writer.needs_segment:
            self.sync()  # the header of the next segment says so
        if write.frames or not write.is_preparation:
            self._write(cluster, self._first_frames + write.frames)
            self._first_frames = []
        self._appended = write.number
        if write.has_chunks:
            self._thinning_needs_bytes = 0.0
        if write.is_preparation:
            self._files.claim(write.claim_bytes)
        if write.ends_rewrite:
            self._drop_earlier(cluster, gradually=True)  # the writes of clients wait for this call

    def sync(self) -> None:
        """Return when all messages are on the disk.

        Raises:
            LogError: the messages may not be on the disk.
        """
        self._files.sync()
        self._writer.on_synced()

    def confirm(self) -> None:
        """Append an empty frame, which says that all earlier ones were synced. So later damage to them is found.

        Raises:
            LogError: the frame cannot be written.
        """
        if not self._writer.needs_segment:  # else the header of the next segment says it
            with contextlib.suppress(DiskFull):
                self._write(b"", [b""])

    def space(self) -> tuple[int, int]:
        """Return the free space for the node, and the size of the disk, in bytes."""
        return self._files.space()

    def size_bytes(self) -> int:
        """Return the size of the log."""
        return self._files.size_bytes()

    def usage(self) -> DiskUsage:
        """Return the figures of the disk that change with each write."""
        free_bytes, _ = self.space()
        return DiskUsage(free_bytes, self.size_bytes(), self._files.claimed_bytes)

    def disk_id(self) -> str:
        """Return a text that is equal for the nodes on one file system; empty if it is unknown."""
        return self._files.disk_id()

    def close(self) -> None:
        """Sync and close the files, unless there was an error.

        Raises:
            LogError: the data may not be on the disk.
        """
        if not self._files.is_broken:
            self._files.claim(0)
        if self._appended and not self._files.is_broken:
            self.sync()
            self.confirm()
        self._files.close()

    def _write(self, cluster: bytes, payloads: list[bytes]) -> None:
        payloads = payloads or [b""]  # a segment without a frame would have the name of the next one
        writer = self._writer.copy()  # the disk may be full
        if writer.needs_segment:
            first, header = writer.next, writer.start_segment(cluster, secrets.token_bytes(MARK_BYTES))
            self._files.create(first, header + writer.encode(payloads))
        else:
            self._files.append(writer.encode(payloads))
        self._writer = writer

    def _continue(self, tail: Tail) -> None:
        """Sync the log that was read, and append to its last segment from now on."""
        files, reader = self._files, self._reader
        files.close()  # a copy that did not fit would keep its space
        self._delete_from(tail.header.first + 1)  # that copy, or segments without a frame
        self._must_drop = False
        files.reopen(tail)
        files.delete([first for first in files.segments() if first < reader.oldest])
        self._writer = LogWriter(reader.next, reader.next - 1, reader.oldest)
        self._writer.continue_segment(tail)
        self._first_frames = [append_frame([], NEXT_PROCESS)]
        if tail.header.format != FORMAT:  # its header must stay true of all its messages
            if tail.valid_bytes == HEADER_BYTES:  # only a segment with a frame can end
                self._write(tail.header.cluster, [])
                self.sync()
            self._writer.end_segment()

    def _drop_earlier(self, cluster: bytes, *, gradually: bool = False) -> None:
        """Write a header which says that the segments before `_rewritten_from` are not needed, and delete them."""
        self._must_drop = True
        writer = self._writer.copy()
        writer.oldest = self._rewritten_from
        writer.on_synced()  # `create` syncs the last segment first
        self._files.create(writer.next, writer.start_segment(cluster, secrets.token_bytes(MARK_BYTES)))
        self._writer, self._must_drop = writer, False
        delete = self._files.delete_gradually if gradually else self._files.delete
        delete([first for first in self._files.segments() if first < writer.oldest])
        self._files.clear_failure()

    def _set_aside_unreadable(self) -> None:
        """Keep what this version could not read: the fault may be its own, and another version may read it.

        The segments of a damaged log are of use only together. A segment without a valid header is kept in any case,
        because nothing shows whether it had been synced.
        """
        files = self._files
        unreadable = [
            first
            for first in files.segments()
            if self.is_damaged or ((start := files.read(first, HEADER_BYTES)) and read_header(start) is None)
        ]
        if unreadable:
            logger.error(
                "log %s: kept %d segments that cannot be read completely in %s. Delete that folder when the data is "
                "not needed",
                files.directory,
                len(unreadable),
                files.set_aside(unreadable),
            )

    def _set_aside_void(self, cluster: bytes, partitions: Iterable[int]) -> None:
        """Keep the log as it is now: it may have the only copy of writes whose loss was accepted."""
        self.sync()
        self._write(cluster, [])  # only a segment with a frame can end
        self.sync()
        self._writer.end_segment()  # the folder shares its files with the log, so none of them may grow
        folder = self._files.set_aside(self._files.segments(), VOID)
        logger.warning(
            "void replicas set aside: data loss was accepted in %s, and this node may have writes that are lost. To "
            "get them: gimmal backup FILE --from-data-dir %s. Delete that folder when the data is not needed",
            named_partitions(sorted(partitions)),
            folder,
        )

    def _delete_incomplete_copies(self) -> bool:
        """Delete what interrupted starts have written; return whether there was any."""
        # The header after a complete copy says that it was synced.
        incomplete = [first for first in self._copies if first > self._reader.synced]
        if incomplete:
            self._delete_from(incomplete[0])
        return bool(incomplete)

    def _delete_from(self, segment: int) -> None:
        """Delete the last segments, backwards, so that an interruption leaves no gap."""
        self._files.delete([first for first in reversed(self._files.segments()) if first >= segment])

    def _write_replicas(self, cluster: bytes) -> Iterator[int]:
        """Write and sync the state of all replicas. It repeats what was read. Yield the finished part in percent."""
        try:
            waiting, waiting_bytes = [_COPY_BEGINS], 0
            for written, (partition, replica) in enumerate(self.replicas.items()):
                yield written * 100 // len(self.replicas)
                for frames in state_parts(partition, replica, is_repeated=True):
                    waiting += frames
                    waiting_bytes += sum(map(len, frames))
                    if waiting_bytes >= _WRITE_BYTES:
                        self._write(cluster, waiting)
                        waiting, waiting_bytes = [], 0
            self._write(cluster, waiting)
            self._files.sync()
        except GimmalError:  # such as a full disk: the next start needs the space
            with contextlib.suppress(GimmalError):
                self._delete_from(self._rewritten_from)
            raise
