"""Nodes whose files are deleted stay up and confirm no write. Their advice saves all data."""

import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.cli import main
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(32)]


def refusing(cluster: LocalCluster) -> list[str]:
    return [name for name, address in cluster.addresses.items() if ask_status(address, 30.0)["disk_refusal"]]


def writes_all(db: gimmal.Client, value: str) -> bool:
    with suppress(gimmal.OutOfDisk):
        db.set_many(dict.fromkeys(KEYS, value))
        return True
    return False


def assert_confirms_nothing(db: gimmal.Client) -> None:
    with pytest.raises(gimmal.GimmalError) as raised:
        db.set_many({f"refused:{key}": 1 for key in KEYS}, timeout=2)
    assert not raised.value.done


def rewrite_and_crash(cluster: LocalCluster, root: Path) -> None:
    for name in cluster.names:
        assert "Create the file `rewrite`" in cluster.logs(name)
        (root / name).mkdir(exist_ok=True)
        (root / name / "rewrite").touch()
    wait_until(lambda: not refusing(cluster), "all files are written anew")
    cluster.wait_healthy()
    with cluster.connect(timeout=30) as db:
        db.set("later", 1)
    cluster.kill(*cluster.names)
    for name in cluster.names:
        cluster.start(name)


@pytest.mark.parametrize("pattern", ["n1/log/*", "n1/journal", "n1"])
def test_the_only_copy_is_saved(tmp_path: Path, pattern: str) -> None:
    with LocalCluster(1, data_dir=tmp_path, partitions=8) as cluster, cluster.connect(timeout=30) as db:
        assert writes_all(db, "kept")
        cluster.restart("n1")  # so it has not created the segment itself
        cluster.wait_healthy()
        path = min(tmp_path.glob(pattern))
        (shutil.rmtree if path.is_dir() else Path.unlink)(path)
        wait_until(lambda: refusing(cluster), "the node has noticed it")
        with pytest.raises(gimmal.OutOfDisk, match="files are missing"):
            db.delete("k0")
        assert db.get("k0") == "kept"
        rewrite_and_crash(cluster, tmp_path)
        assert db.get_many([*KEYS, "later"]) == dict.fromkeys(KEYS, "kept") | {"later": 1}


@pytest.mark.parametrize("pattern", ["n1/log/*", "n1/journal"])
def test_a_copy_does_not_pass_for_the_open_file(tmp_path: Path, pattern: str) -> None:
    with LocalCluster(1, data_dir=tmp_path, partitions=8) as cluster, cluster.connect(timeout=30) as db:
        assert writes_all(db, "kept")
        path = max(tmp_path.glob(pattern))
        shutil.copyfile(path, tmp_path / "copy").replace(path)
        wait_until(lambda: refusing(cluster), "the node has noticed it")
        rewrite_and_crash(cluster, tmp_path)
        assert db.get_many([*KEYS, "later"]) == dict.fromkeys(KEYS, "kept") | {"later": 1}


def test_writes_need_two_of_three_nodes_with_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(data_dir=tmp_path, partitions=8) as cluster, cluster.connect(timeout=30) as db:
        assert writes_all(db, "old")
        shutil.rmtree(tmp_path / "n1")
        wait_until(lambda: refusing(cluster) == ["n1"], "the node has noticed it")
        assert main(["doctor", "--seeds", cluster.seeds, "--timeout", "30"]) == 1
        assert "n1: files are missing" in capsys.readouterr().out
        wait_until(lambda: writes_all(db, "kept"), "the others have taken over")
        for name in ("n2", "n3"):
            shutil.rmtree(tmp_path / name / "log")
            wait_until(lambda: name in refusing(cluster), "the node has noticed it")  # noqa: B023
            assert_confirms_nothing(db)
        rewrite_and_crash(cluster, tmp_path)
        assert db.get_many([*KEYS, "later"]) == dict.fromkeys(KEYS, "kept") | {"later": 1}
