"""Each format has a version of its own, and a node that finds an unsupported one changes nothing."""

import re
import shutil
import struct
from pathlib import Path
from zlib import crc32

import pytest

from gimmal import cli
from gimmal.client.admin import backup
from gimmal.client.admin.backup_files import BackupError
from gimmal.errors import ConfigError
from gimmal.node.config import NodeConfig
from gimmal.node.run import run_node
from gimmal.store import keys as kv
from gimmal.wire import codec
from gimmal.wire.segments import FORMAT, HEADER_BYTES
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
    assert started(DIRECTORY / "0.2.0").ask((kv.GET, KEYS[0])).endswith(codec.pack_integer(7))


LATER = r"format 99, and this version of gimmal reads format \d"
RETIRED = r"format of gimmal 0\.1\.0.* Load the data with gimmal 0\.2\.0, make a backup"
UNSUPPORTED = pytest.mark.parametrize(
    ("numbers", "error"),
    [
        pytest.param({"journal": 99}, LATER, id="later journal"),
        pytest.param({"segment": 99}, LATER, id="later segment"),
        pytest.param({"journal": 2}, RETIRED, id="retired journal"),
        pytest.param({"segment": 1}, RETIRED, id="retired segment that 0.2.0 has kept"),
    ],
)


def set_format(file: Path, number: int, header_bytes: int) -> None:
    """Change the format in the header of a segment or a backup."""
    data = file.read_bytes()
    header = data[:8] + struct.pack(">H", number) + data[10 : header_bytes - 4]
    file.write_bytes(header + struct.pack(">I", crc32(header)) + b"frames that this version cannot read")


def directory_with(directory: Path, *, journal: int = 0, segment: int = 0) -> Path:
    """Create a data directory in which the journal or one of the segments has another format."""
    shutil.copytree(DIRECTORY / "0.2.0", directory)
    if journal:
        record = codec.pack_tree((5, journal, 0))
        (directory / "journal").write_bytes(struct.pack(">II", len(record), crc32(record)) + record + b"other records")
    if segment:
        first, *_, last = sorted((directory / "log").iterdir())
        set_format(last if segment > FORMAT else first, segment, HEADER_BYTES)
    (directory / "journal.new").write_bytes(b"of the other version")
    return directory


def content_of(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.mark.parametrize("storage", ["disk", "memory"])
@UNSUPPORTED
def test_an_unsupported_format_is_named_and_the_directory_stays_as_it_is(
    tmp_path: Path, numbers: dict[str, int], error: str, storage: str
) -> None:
    directory = directory_with(tmp_path / "node", **numbers)
    before = content_of(directory)
    with pytest.raises(ConfigError, match=error):
        run_node(NodeConfig(name="n1", data_dir=directory, storage=storage))
    assert content_of(directory) == before


@UNSUPPORTED
def test_no_backup_is_made_from_a_directory_of_an_unsupported_format(
    tmp_path: Path, numbers: dict[str, int], error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = directory_with(tmp_path / "node", **numbers)
    before = content_of(tmp_path)
    assert cli.main(["backup", str(tmp_path / "backup"), "--from-data-dir", str(directory)]) != 0
    assert re.search(error, capsys.readouterr().err)
    assert content_of(tmp_path) == before


def test_a_backup_of_a_retired_format_names_the_way(tmp_path: Path) -> None:
    file = shutil.copyfile(DIRECTORY / "0.2.0" / "backup", tmp_path / "backup")
    set_format(file, 1, backup._HEADER_BYTES)
    with pytest.raises(BackupError, match=RETIRED):
        backup.Backup(file.read_bytes())
