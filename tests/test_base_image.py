"""The base image for machines without a registry has the versions that the Dockerfile demands: those of the lock."""

from pathlib import Path
from zipfile import ZipFile

import pytest

from compose import base_image


@pytest.fixture
def lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    file = tmp_path / base_image._LOCK.name
    assert f"PIP_CONSTRAINT=/source/{file.name} " in (base_image.ROOT / "compose/Dockerfile").read_text()
    file.write_text("sample==1.0\n")
    monkeypatch.setattr(base_image, "_LOCK", file)
    return file


@pytest.mark.slow
@pytest.mark.usefixtures("lock")
def test_it_gets_the_locked_version_although_there_is_a_newer_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for version in ("1.0", "2.0"):
        with ZipFile(tmp_path / f"sample-{version}-py3-none-any.whl", "w") as wheel:
            folder = f"sample-{version}.dist-info"
            wheel.writestr(f"{folder}/METADATA", f"Metadata-Version: 2.1\nName: sample\nVersion: {version}\n")
            wheel.writestr(f"{folder}/WHEEL", "Wheel-Version: 1.0\n")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    base_image._get_wheels(tmp_path / "image", ["sample"])
    assert [file.name for file in (tmp_path / "image").rglob("*.whl")] == ["sample-1.0-py3-none-any.whl"]


def test_it_is_built_again_when_the_lock_changes(lock: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    images: list[str] = []
    monkeypatch.setattr(base_image, "_has", lambda name: name in images)
    monkeypatch.setattr(base_image, "_pull", lambda _: False)
    monkeypatch.setattr(base_image, "_build", lambda name, _: images.append(name))
    first = base_image._find_or_build()
    assert [base_image._find_or_build()] == images
    lock.write_text("sample==2.0\n")
    assert [first, base_image._find_or_build()] == images
