"""The I/O of a node in a test: the journal and all output stay in memory, and take no time."""

from gimmal.cluster.raft import Save
from gimmal.node.event_log import Level
from gimmal.replication.disk_stream import DiskWrite
from gimmal.types import Instant
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import PeerMessage


class MemoryIo:
    """A `NodeIo` that collects the output of turns. Writes of replicas count as stored at once."""

    def __init__(self, journal: bytes = b"") -> None:
        self.journal = journal
        self.replies: list[tuple[bytes, Message]] = []
        self.publications: list[tuple[bytes, Message]] = []
        self.messages: list[tuple[str, PeerMessage]] = []
        self.log_lines: list[tuple[Level, str]] = []
        self.is_turn_requested = False

    def save(self, save: Save, now: Instant) -> Instant:
        self.journal = save.data if save.replaces else self.journal + save.data + save.confirmation
        return now

    def write(self, write: DiskWrite, now: Instant) -> tuple[int, Instant]:
        return write.number, now

    def reply(self, replies: list[tuple[bytes, Message]], now: Instant) -> None:
        self.replies += replies

    def send(
        self,
        publications: list[tuple[bytes, Message]],
        messages: list[tuple[str, PeerMessage]],
        log_lines: list[tuple[Level, str]],
        now: Instant,
    ) -> None:
        self.publications += publications
        self.messages += messages
        self.log_lines += log_lines

    def request_turn(self) -> None:
        self.is_turn_requested = True
