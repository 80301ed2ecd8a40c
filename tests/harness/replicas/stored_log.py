"""The log of a simulated node on its disk: the writes of `gimmal.replication.disk_stream`, whole or missing.

`uuid` is that of the last process whose confirmed writes it has. `revert` puts back a copy that was made before.

`tests/unit/node/storage/test_stored_log_properties.py` tests the files, and incomplete writes.
"""

from random import Random

from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import state_parts
from gimmal.replication.stored_replicas import StoredReplica, StoredReplicas


class StoredLog:
    """The log of one machine. It outlives the processes, which use it one after the other."""

    def __init__(self) -> None:
        self.uuid = b""
        self._writes: list[DiskWrite] = []
        self._confirmed = 0
        self._copy: tuple[bytes, list[DiskWrite]] = b"", []

    def start(self) -> dict[int, StoredReplica]:
        """Read the log, write it anew, and return the replicas of the next process."""
        replicas = self._read()
        frames = [
            frame
            for partition, replica in replicas.items()
            for part in state_parts(partition, replica, is_repeated=True)
            for frame in part
        ]
        self._writes, self._confirmed = [DiskWrite(0, frames)], 0
        return replicas

    def _read(self) -> dict[int, StoredReplica]:
        stored = StoredReplicas()
        for write in self._writes:
            for frame in write.frames:
                stored.receive(frame)
        assert not stored.lacks_messages, "each message continues the earlier ones"
        return stored.replicas

    def ends(self) -> tuple[tuple[int, int, int], ...]:
        """Return (partition, epoch, sequence number) of the last entries, as a node registers them."""
        replicas = sorted(self._read().items())
        return tuple((partition, replica.last_epoch, replica.last) for partition, replica in replicas if replica.last)

    def write(self, write: DiskWrite) -> None:
        """Write the messages of a turn."""
        self._writes.append(write)
        if write.ends_rewrite:
            first = max(place for place, earlier in enumerate(self._writes) if earlier.begins_rewrite)
            del self._writes[:first]

    def confirm(self) -> int:
        """Return the number of the last write, which is stored now."""
        self._confirmed = self._writes[-1].number
        return self._confirmed

    def copy(self) -> None:
        """Copy the log, as an operator may copy a data directory."""
        self._copy = self.uuid, [write for write in self._writes if write.number <= self._confirmed]

    def revert(self) -> bool:
        """Put back the copy. Return whether there is one that counts as complete."""
        if not self._copy[1] or self._copy[0] != self.uuid:
            return False
        self._writes = list(self._copy[1])
        return True

    def end_process(self, rng: Random) -> None:
        """End the process. Some of the last writes that were not confirmed may be missing."""
        unconfirmed = sum(write.number > self._confirmed for write in self._writes)
        if unconfirmed:
            del self._writes[len(self._writes) - rng.choice((0, unconfirmed, rng.randint(0, unconfirmed))) :]
