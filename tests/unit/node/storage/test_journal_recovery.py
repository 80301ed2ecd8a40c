"""A node writes its journal again when it starts, because it may have read data that is not durable."""

from pathlib import Path

import pytest

from gimmal.cluster.raft import HardState, Identity, Stored, Unsaved, read_journal, rewritten, save_of
from gimmal.errors import SEE_DISASTER_RECOVERY, ConfigError
from gimmal.node.storage.journal import recover_journal
from tests.harness.cluster.single_node import Node

N1 = Identity(b"0123456789abcdef", "n1/00ff")


class Storage:
    """A journal in memory that records its replacements."""

    def __init__(self, content: bytes) -> None:
        self.directory = Path("data")
        self.content = content
        self.replacements: list[bytes] = []

    def read(self) -> bytes:
        return self.content

    def replace(self, data: bytes) -> None:
        self.replacements.append(data)


def test_a_journal_is_written_again_without_an_incomplete_write(caplog: pytest.LogCaptureFixture) -> None:
    start = rewritten(N1, Stored(1)).data
    data = start + save_of(N1, Unsaved(HardState(2, "n2/00"), None, 1, ()), len(start)).data
    storage = Storage(data + b"\0\0\0\x40torn")
    recovered = recover_journal(storage, "n1")
    assert storage.replacements == [recovered]
    assert read_journal(recovered) == (N1, Stored(2, "n2/00"), len(recovered))
    assert "journal data: truncated 8 bytes of an incomplete record" in caplog.text


def test_a_new_journal_is_not_written() -> None:
    storage = Storage(b"")
    assert recover_journal(storage, "n1") == b""
    assert not storage.replacements


def test_the_journal_of_another_node_is_not_changed() -> None:
    storage = Storage(rewritten(N1, Stored(1)).data + b"torn")
    with pytest.raises(ConfigError, match="it belongs to node n1"):
        recover_journal(storage, "n2")
    assert not storage.replacements


def test_damage_to_the_last_append_stops_the_node_and_the_error_has_the_remedy() -> None:
    node = Node(is_durable=True)
    node.wait(2)
    node.core.control.meta.group.raft.propose(("the last entry",), node.now)
    node.wait(2)
    storage = Storage(node.journal.replace(b"the last entry", b"the lost entry"))
    with pytest.raises(ConfigError, match=r"data: the journal is damaged at byte .* move the content") as error:
        recover_journal(storage, "a")
    assert str(error.value).endswith(SEE_DISASTER_RECOVERY)
    assert not storage.replacements
