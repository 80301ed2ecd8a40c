"""The node of a store skips the wait for an invitation only with the cluster that was created with its key."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from gimmal.client.local.directory import StoreDirectory
from gimmal.cluster.bootstrap import SecondCluster
from gimmal.launcher import services, store_config
from gimmal.launcher.first_cluster import FirstCluster

FIRST, SECOND, NO_CLUSTER = b"1" * 16, b"2" * 16, b""


@pytest.fixture
def store(tmp_path: Path) -> StoreDirectory:
    directory = StoreDirectory(tmp_path)
    first_cluster = FirstCluster(directory)
    store_config.prepare(directory)
    assert first_cluster.matches(NO_CLUSTER)
    first_cluster.on_serving(FIRST)
    assert FirstCluster(directory).matches(FIRST)
    return directory


def test_a_store_that_has_lost_its_data_waits_from_then_on(store: StoreDirectory) -> None:
    emptied = FirstCluster(store)
    assert not emptied.matches(NO_CLUSTER)
    emptied.on_serving(SECOND)
    assert not FirstCluster(store).matches(SECOND)


@pytest.mark.parametrize("name", ["gimmal.toml", "cluster.key", "data"])
def test_a_directory_with_any_part_of_a_store_is_not_new(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    assert not FirstCluster(StoreDirectory(tmp_path)).matches(NO_CLUSTER)


@pytest.mark.parametrize("content", [None, b"", b"3131", b"\xff" * 32])
def test_a_store_without_a_whole_note_waits(store: StoreDirectory, content: bytes | None) -> None:
    store.cluster_file.unlink()
    if content is not None:
        store.cluster_file.write_bytes(content)
    assert not any(map(FirstCluster(store).matches, (FIRST, NO_CLUSTER)))


def test_a_store_that_was_invited_waits_from_then_on(store: StoreDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("logging.basicConfig", Mock())
    monkeypatch.setattr(services, "run_node", Mock(side_effect=SecondCluster("invited")))
    with pytest.raises(SecondCluster):
        services.launch(store_config.prepare(store), lock=Mock(), first_cluster=FirstCluster(store))
    assert not FirstCluster(store).matches(FIRST)
