"""Each package of `make wheel` runs the first example of the README in an empty environment.

The tests run `make wheel`, which compiles only after a change. They download the dependencies of gimmal.
"""

import json
import os
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.compiled import ROOT, listed_modules
from tests.doc_pages import LINK, TOOLS, blocks_of

pytestmark = [pytest.mark.builds, pytest.mark.slow, pytest.mark.timeout(900)]

PACKAGES = {"sdist": "*.tar.gz", "pure": "*-py3-none-any.whl", "compiled": "*-cp3*-manylinux*.whl"}
PRINT_FILES = (
    "import importlib, sys; print(*(importlib.import_module(name).__file__ for name in sys.argv[1:]), sep='\\n')"
)

TOOL = """
import gimmal, gimmal.wire.codec

@gimmal.cached(ttl=600)
def compute():
    print("computed")

compute()
print(gimmal.wire.codec.__file__[-3:])
"""


def run(*command: str | Path, directory: Path = ROOT) -> str:
    """Return the output of a command that cannot find the package of this repository by a variable."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "GIMMAL_"))}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout[-2_000:]}\n{done.stderr[-2_000:]}"
    return done.stdout


@pytest.fixture(scope="module")
def packages() -> dict[str, Path]:
    run("make", "wheel")
    found = {kind: file for kind, pattern in PACKAGES.items() for file in (ROOT / "dist").glob(pattern)}
    assert list(found) == list(PACKAGES)
    assert sorted(found.values()) == sorted((ROOT / "dist").iterdir())
    return found


@pytest.mark.parametrize("kind", PACKAGES)
def test_a_package_runs_the_first_example(kind: str, packages: dict[str, Path], tmp_path: Path) -> None:
    venv, python = tmp_path / "venv", tmp_path / "venv/bin/python"
    run(sys.executable, "-m", "venv", "--without-pip", venv)
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", packages[kind])

    blocks = blocks_of((ROOT / "README.md").read_text(encoding="utf-8"))
    example = next(block.text for block in blocks if block.tag == "python" and not block.file)
    printed = re.findall(r"print\(.*\)  # (.*)", example)
    assert printed
    assert run(python, "-W", "error", "-c", example, directory=tmp_path).splitlines() == printed

    (tmp_path / "shop.py").write_text(next(block.text for block in blocks if block.file == "shop.py"))
    in_store = "env", f"GIMMAL_URL=gimmal://{tmp_path}/state?timeout=60"
    run(*in_store, python, "-c", "import shop; shop.bill.enqueue('ada', 'tea'); shop.app.drain()", directory=tmp_path)
    assert run(*in_store, venv / "bin/gimmal", "get", "owes:ada", directory=tmp_path) == "3\n"

    files = list(map(Path, run(python, "-c", PRINT_FILES, *listed_modules(), directory=tmp_path).splitlines()))
    assert all(file.is_relative_to(venv) for file in files)
    assert {file.suffix for file in files} == {".so" if kind == "compiled" else ".py"}


def test_a_tool_from_pyinstaller_starts_and_finds_its_cached_results(packages: dict[str, Path], tmp_path: Path) -> None:
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", tmp_path, packages["compiled"])
    (tmp_path / "tool.py").write_text(TOOL)
    unused = [f"--exclude-module={name}" for name in ("hypothesis", "mypy", "numpy", "pytest")]  # only to save time
    run(sys.executable, "-m", "PyInstaller", "--onefile", *unused, "tool.py", directory=tmp_path)
    with LocalCluster(nodes=1) as cluster:
        outputs = [run("env", f"GIMMAL_URL={cluster.seeds}", tmp_path / "dist/tool").split() for _ in range(2)]
    assert outputs == [["computed", ".so"], [".so"]]


def test_auditwheel_accepts_the_tag_of_the_compiled_wheel(packages: dict[str, Path]) -> None:
    report = json.loads(run(TOOLS / "auditwheel", "show", "--json", packages["compiled"]))
    assert report["overall_tag"] in packages["compiled"].stem.rpartition("-")[2].split(".")
    assert not report["external_libs"]


def test_both_wheels_have_all_files_of_the_package(packages: dict[str, Path]) -> None:
    files = [file for file in (ROOT / "gimmal").rglob("*") if file.is_file() and file.suffix != ".pyc"]
    for kind in ("pure", "compiled"):
        with zipfile.ZipFile(packages[kind]) as wheel:
            assert {file.relative_to(ROOT).as_posix() for file in files} <= set(wheel.namelist())


def test_the_sdist_has_the_build_hook_and_no_keys_of_compose(packages: dict[str, Path]) -> None:
    with tarfile.open(packages["sdist"]) as sdist:
        names = [name.partition("/")[2] for name in sdist.getnames()]
    assert "tools/compile_wheel.py" in names
    assert [name for name in names if name.startswith("compose/secrets")] == []


def test_the_description_needs_no_clone(packages: dict[str, Path]) -> None:
    with zipfile.ZipFile(packages["pure"]) as wheel:
        (metadata,) = (wheel.read(name).decode() for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    assert re.findall(r"pip install .*", metadata) == ["pip install gimmal"]
    assert re.findall(r"\bclone\b|^make .*", metadata, re.MULTILINE) == []
    assert LINK.findall(metadata) == []
