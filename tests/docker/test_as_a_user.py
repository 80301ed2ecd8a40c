"""The image and `ContainerCluster`, used as the guides describe them."""

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from gimmal.errors import ConfigError
from gimmal.testing import ContainerCluster
from tests.doc_pages import blocks_of, needs_containers
from tests.docker.images import BUILD_S, ROOT, Images

pytestmark = pytest.mark.timeout(BUILD_S + 180)

GUIDE: Final = ROOT / "docs/how-to/testing-services.md"


def docker(*words: str) -> str:
    return subprocess.run(["docker", *words], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def test_the_examples_of_the_guide_pass(images: Images, tmp_path: Path, pytestconfig: pytest.Config) -> None:
    examples = [block.text for block in blocks_of(GUIDE.read_text(encoding="utf-8")) if needs_containers(block.text)]
    examples = examples if pytestconfig.getoption("--full") else examples[:1]  # the cluster takes half a minute
    (tmp_path / "test_guide.py").write_text("\n".join(examples).replace('"gimmal"', repr(images.node)))
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert f"{len(examples)} passed" in done.stdout, done.stdout


def test_the_image_is_not_open_by_default(images: Images) -> None:
    done = subprocess.run(["docker", "run", "--rm", images.node], capture_output=True, text=True, check=False)
    (message,) = done.stderr.splitlines()
    assert done.returncode != 0
    assert "GIMMAL_CLUSTER_KEY" in message
    assert "GIMMAL_INSECURE=true" in message


@pytest.mark.usefixtures("images")
def test_what_is_missing_is_named_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"^.*no image 'gimmal:none'.*docker build.*$"):
        ContainerCluster(image="gimmal:none")
    monkeypatch.setenv("DOCKER_HOST", "tcp://127.0.0.1:1")
    with pytest.raises(ConfigError, match=r"^.*Start Docker.*$"):
        ContainerCluster()
    monkeypatch.setitem(sys.modules, "testcontainers.core.docker_client", None)
    with pytest.raises(ConfigError, match=r"^.*pip install 'gimmal\[containers\]'$"):
        ContainerCluster()
