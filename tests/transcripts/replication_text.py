"""Messages about replicas, and entries of their logs, as text."""

from typing import Final

from gimmal.store.numbers import NOOP
from gimmal.store.sessions import CLOSE_SESSION, OPEN_SESSION
from gimmal.types import Entry
from gimmal.wire.peer_messages import PeerMessage
from gimmal.wire.replication_messages import (
    Append,
    AppendAck,
    Histories,
    LeaderVerified,
    LogsCompared,
    SnapshotAck,
    SnapshotChunk,
    VerifyLeader,
)
from tests.harness.replicas.replica_group import Packet

_NAMES: Final = {
    NOOP: "no-op",
    OPEN_SESSION: "OPEN_SESSION",
    CLOSE_SESSION: "CLOSE_SESSION",
}


def entry_text(entry: Entry) -> str:
    epoch, _, session, number, _, command = entry
    what = f"operation {number}" if session else _NAMES.get(command[0]) or command[1].decode()
    return f"{what} (epoch {epoch})"


def described(packet: Packet) -> str:
    return f"{packet.source} -> {packet.target} {type(packet.message).__name__}: {fields_of(packet.message)}"


def fields_of(message: PeerMessage) -> str:
    match message:
        case Append(alignments=alignments, sections=sections):
            parts = [f"epoch {epoch}, truncate after {seq} (epoch {at})" for _, epoch, seq, at in alignments]
            for _, epoch, prev, prev_epoch, commit, entries in sections:
                what = "; ".join(f"{seq} {entry_text(entry)}" for seq, entry in enumerate(entries, prev + 1))
                behind = f"after {prev} (epoch {prev_epoch}): {what or 'no entries'}; commit {commit}"
                parts.append(behind if parts else f"epoch {epoch}, {behind}")
            return "; ".join(parts)
        case AppendAck(refused=refused):
            return "refused" if refused else "ok"
        case Histories(histories=histories):
            ((_, epoch, history, *_),) = histories
            reach = ", ".join(f"epoch {known} to {seq}" for known, seq in history)
            return f"epoch {epoch}, the log has {reach}"
        case LogsCompared(results=((_, epoch, has_diverged),)):
            return f"epoch {epoch}, the log has {'diverged' if has_diverged else 'not diverged'}"
        case SnapshotChunk(epoch=epoch, base=base, base_epoch=base_epoch, index=index, is_last=is_last):
            last = ", the last" if is_last else ""
            return f"epoch {epoch}, snapshot after {base} (epoch {base_epoch}), chunk {index}{last}"
        case SnapshotAck(base=base, is_complete=True):
            return f"snapshot after {base} installed"
        case SnapshotAck(base=base, index=index):
            return f"snapshot after {base}, {index} chunks received"
        case VerifyLeader(epochs=((_, epoch),)):
            return f"epoch {epoch}"
        case LeaderVerified(refused=refused):
            return "refused" if refused else "ok"
    raise AssertionError(f"no message about replicas: {message}")
