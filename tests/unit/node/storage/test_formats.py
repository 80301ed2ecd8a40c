"""Each format has a version of its own, and a node that finds a later one changes nothing."""

import shutil
import struct
from pathlib import Path
from zlib import crc32

import pytest

from gimmal.errors import ConfigError
from gimmal.node.config import NodeConfig
from gimmal.node.run import run_node
from gimmal.store import keys as kv
from gimmal.wire import codec
from gimmal.wire.segments import HEADER_BYTES
from tests import formats
from tests.data import DIRECTORY, started
from tests.examples import KEYS


def test_no_shape_has_changed_without_a_new_version() -> None:
    assert formats.current() == formats.recorded(), "run python -m tests.formats, and review the diff"
    assert formats.changed_without_a_version(formats.released(), formats.recorded()) == []
    assert formats.changed_commands(formats.released(), formats.recorded()) == []
    assert formats.added_without_a_level(formats.released(), formats.recorded()) == []


def test_an_added_line_needs_the_next_feature_level_and_no_new_version() -> None:
    before = {"feature level 1": [], "log 2": ["command 1 a: (Int)"]}
    good = ["command 2 b: (Int), since level 2", "snapshot item 9: 1 fields", "step 1 a, since level 2"]
    bad = ["command 3 c: (Int)", "command 4 d: (Int), since level 3", "meta command 1 e: (Int)", "step 3 c"]
    after = {"log 2": [*before["log 2"], *good, *bad]}
    assert formats.changed_without_a_version(before, after) == []
    assert formats.added_without_a_level(before, {"feature level 2": [], **after}) == bad
    assert formats.added_without_a_level(before, {"feature level 1": [], **after}) == sorted(good + bad)


def test_a_changed_shape_needs_a_new_version() -> None:
    before = {"protocol 3": ["a"], "log 1": ["b"]}
    assert formats.changed_without_a_version(before, {"protocol 4": ["c"], "log 1": ["d"]}) == ["log 1"]


def test_a_new_version_may_add_a_command_but_not_change_a_stored_one() -> None:
    before = {"protocol 3": ["command 1 get: (Bytes)"], "log 1": ["command 2 a: (Int)", "command 3 b: (Int)"]}
    after = {"protocol 4": [], "log 2": ["command 2 a: (Int)", "command 3 b: (Int, Int)", "command 4 c: (Int)"]}
    assert formats.changed_commands(before, after) == ["command 3 b: (Int)"]


def test_another_protocol_version_reads_the_stored_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "VERSION", codec.VERSION + 1)
    assert started(DIRECTORY / "0.1.0").ask((kv.GET, KEYS[0])).endswith(codec.pack_integer(7))


def later_segment(directory: Path) -> None:
    path = max((directory / "log").iterdir())
    data = path.read_bytes()
    header = data[:8] + struct.pack(">H", 99) + data[10 : HEADER_BYTES - 4]
    path.write_bytes(header + struct.pack(">I", crc32(header)) + b"frames that this version cannot read")


def later_journal(directory: Path) -> None:
    record = codec.pack_tree((5, 99, 0))
    (directory / "journal").write_bytes(struct.pack(">II", len(record), crc32(record)) + record + b"other records")


@pytest.mark.parametrize("storage", ["disk", "memory"])
@pytest.mark.parametrize("file", ["segment", "journal"])
def test_a_later_format_is_named_and_the_directory_stays_as_it_is(tmp_path: Path, file: str, storage: str) -> None:
    directory = shutil.copytree(DIRECTORY / "0.1.0", tmp_path / "node")
    (later_segment if file == "segment" else later_journal)(directory)
    (directory / "journal.new").write_bytes(b"of the later version")

    def content() -> dict[Path, bytes | None]:
        return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}

    before = content()
    with pytest.raises(ConfigError, match=r"format 99, and this version of gimmal reads formats \d to \d"):
        run_node(NodeConfig(name="n1", data_dir=directory, storage=storage))
    assert content() == before
