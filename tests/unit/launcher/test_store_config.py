"""A new store respects what its directory has already."""

from pathlib import Path

from gimmal.client.local.directory import StoreDirectory
from gimmal.launcher.store_config import prepare


def test_an_existing_gitignore_is_kept(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text("mine")
    prepare(StoreDirectory(tmp_path))
    assert (tmp_path / ".gitignore").read_text() == "mine"


def test_an_existing_folder_named_data_is_not_hidden_from_git(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    prepare(StoreDirectory(tmp_path))
    assert "data" not in (tmp_path / ".gitignore").read_text()
