"""Long commands report their progress up to the end. `tests/unit/cli` has that of `drain` and `forget`."""

import re
import sys
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.terminal import use_terminal


@pytest.mark.slow
def test_each_command_ends_at_100_percent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(last_frame: str, *words: str) -> str:
        terminal = use_terminal(monkeypatch)
        status, output, _ = Shell(capsys)(*words)
        assert status == 0, terminal.getvalue()
        assert re.search(last_frame, terminal.getvalue())
        assert "%" not in output
        return output

    monkeypatch.chdir(tmp_path)
    with LocalCluster(1, partitions=4, data_dir="data") as cluster, cluster.connect(timeout=30.0) as client:
        monkeypatch.setenv("GIMMAL_URL", cluster.seeds)
        client.set_many({f"key{number}": number for number in range(500)})
        run(r"backup .* 100%  [\d.]+ KiB", "backup", "file")
        run(r"check .* 100%  [\d.]+ KiB", "backup", "--check", "file")
        run(r"restore .* 100%  [\d.]+ KiB", "restore", "--replace", "file")
        run(r"verify .* 100%  4 replicas", "verify", "--timeout=30")
        Path("lines").write_text(run(r"export .* 100%  500 keys", "export"), encoding="utf-8")
        with Path("lines").open(encoding="utf-8") as lines:
            monkeypatch.setattr(sys, "stdin", lines)
            assert run(r"import .* 100%  500 keys", "import") == "imported 500 keys\n"
        cluster.stop("n1")
        run(r"backup .* 100%  [\d.]+ KiB", "backup", "file", "--from-data-dir", "data/n1")
