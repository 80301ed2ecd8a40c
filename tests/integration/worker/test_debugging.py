"""A job with `breakpoint()` opens the debugger as the guide says. In a worker, its error leads to the guide."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import doc_pages
from tests.integration.waiting import PATIENCE_S
from tests.integration.worker.workers import Worker, environment_for, store_in

pytestmark = pytest.mark.slow

SHOP = """
import gimmal
app = gimmal.App("shop")

@app.job(transaction=True, max_attempts=1)
def count_visit(tx: gimmal.Transaction, page: str) -> None:
    breakpoint()
    print("attempt", app.message.attempts, "continues")
"""


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    with store_in(tmp_path / "debug") as url:
        yield url


def run(program: str, url: str, directory: Path, typed: str = "") -> str:
    environment = environment_for(url) | {"PYTHONSAFEPATH": ""}
    command = [sys.executable, "-c", program]
    return subprocess.check_output(
        command, cwd=directory, env=environment, input=typed, text=True, timeout=2 * PATIENCE_S
    )


def test_the_command_of_the_guide_opens_the_debugger(url: str, tmp_path: Path) -> None:
    page = (doc_pages.ROOT / "docs/how-to/testing-services.md").read_text(encoding="utf-8")
    section = page.partition("## Debug a job")[2]
    *_, command = doc_pages.commands_of(doc_pages.blocks_of(section)[0])
    ((*_, program),) = doc_pages.words_of(command.text)
    output = run(program, url, tmp_path, typed="p page.upper()\ncontinue\n")
    assert "(Pdb) 'HOME'" in output
    assert "attempt 1 continues" in output


@pytest.mark.parametrize(
    ("hook", "logged"), [("", "testing-services.md#debug-a-job"), ("builtins.print", "count_visit .* completed")]
)
def test_a_worker_refuses_only_the_debugger_that_needs_a_terminal(
    url: str, tmp_path: Path, hook: str, logged: str
) -> None:
    with Worker(tmp_path, url, "shop:app", PYTHONBREAKPOINT=hook) as worker:
        run("from shop import count_visit; count_visit.enqueue('home')", url, tmp_path)
        worker.wait_for(logged)
