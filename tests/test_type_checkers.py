"""`mypy --strict` and pyright accept the examples that a new user copies, and refuse payloads of another type."""

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests import doc_pages

pytestmark = pytest.mark.slow

ROOT = doc_pages.ROOT
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs/tutorial").glob("*.md")), ROOT / "docs/how-to/types.md"]
PAGES += [ROOT / "docs/how-to/jobs.md", ROOT / "docs/how-to/long-jobs.md"]

USES = """
from dataclasses import dataclass
from typing import Any, assert_type

import gimmal

@dataclass
class Email:
    to: str

def send(email: Email) -> None: ...
def send_message(message: gimmal.Message[Email]) -> None: ...
def count(number: int) -> None: ...
async def send_later(email: Email) -> None: ...
async def count_later(number: int) -> None: ...

def threads(db: gimmal.Client, untyped: gimmal.Queue, flag: bool) -> None:
    emails = assert_type(db.queue("emails", type=Email, lease=5), gimmal.Queue[Email])
    assert_type(db.queue("mixed", type=Email | int), gimmal.Queue[Email | int])
    assert_type(emails.consume(), gimmal.Message[Email] | None)
    assert_type(emails.peek()[0].payload, Email)
    emails.start_consumer(send, name="c", time_limit=60)
    emails.start_consumer(send_message, pass_message=True)
    emails.start_consumer(count)  # refused
    emails.start_consumer("c", send)
    emails.start_consumer("c", send_message, pass_message=True)
    emails.start_consumer("c", print, pass_message=flag)
    untyped.start_consumer("c", count)
    emails.start_consumer("c", count)  # refused
    emails.start_consumer("c", send_message)  # refused
    emails.start_consumer("c", send, pass_message=True)  # refused
    db.queue("numbers", type=int).start_consumer("c", send_message, pass_message=True)  # refused
    emails.produce({"to": "ada"})  # refused
    db.subscribe("sent", send, type=Email)
    db.subscribe("sent", lambda email: email.to)
    db.subscribe("sent", count, type=Email)  # refused
    assert_type(db.subscribe("sent", type=Email).get(), gimmal.ChannelMessage[Email] | gimmal.Gap | None)
    assert_type(db.get("k"), Any)
    assert_type(db.get("k", type=Email), Email | None)
    assert_type(db.get("k", Email("ada"), type=Email), Email)
    assert_type(db.get_many(["k"]), dict[Any, Any])
    assert_type(db.hgetall("k", type=list[Email]), dict[Any, list[Email]])
    assert_type(next(db.watch("k", type=Email)).value, Email | None)
    with db.transaction() as tx:
        assert_type(tx.get("k", type=Email), Email | None)
        tx.produce("emails", 7)
        tx.produce(emails, Email("ada"))
        tx.produce(emails, 7)  # refused

async def tasks(db: gimmal.AsyncClient) -> None:
    emails = db.queue("emails", type=Email)
    await emails.start_consumer("c", send_later)
    await emails.start_consumer("c", count_later)  # refused
    async with db.transaction() as tx:
        assert_type(await tx.hget("k", "field", type=Email), Email | None)

app = gimmal.App("shop")

@app.job(result_ttl=60)
def deliver(email: Email, *, delay: int = 0) -> int:
    return delay

@app.job
async def fetch(url: str) -> bytes:
    return b""

@app.job(transaction=True, max_attempts=5)
def pay(tx: gimmal.Transaction, cents: int) -> bool:
    return True

@app.periodic(every=60)
def clean_up() -> None: ...

@app.periodic(cron="0 3 * * sun", transaction=True)
async def pay_interest(tx: gimmal.AsyncTransaction, percent: int = 1) -> int:
    return percent

@app.cached(ttl=60)
def price(item: str) -> int:
    return 3

@app.cached(ttl=60)
async def stock(item: str) -> int:
    return 3

class Shop:
    @app.cached(ttl=60, key=lambda shop, item: item)
    def price(self, item: str) -> int:
        return 3

    @gimmal.cached(ttl=60, key=lambda shop, item: item)
    async def stock(self, item: str) -> int:
        return 3

    @classmethod
    @app.cached(ttl=60, key=lambda kind, item: item)
    def tax(cls, item: str) -> int:
        return 3

    @staticmethod
    @app.cached(ttl=60)
    def weight(item: str) -> int:
        return 3

async def methods(shop: Shop) -> None:
    assert_type(shop.price("tea"), int)
    assert_type(Shop.price(shop, item="tea"), int)
    assert_type(await shop.stock("tea"), int)
    assert_type(Shop.tax("tea") + shop.tax("tea") + Shop.weight("tea") + shop.weight("tea"), int)
    assert_type(shop.price.invalidate(shop, "tea"), bool)

async def jobs(tx: gimmal.Transaction, email: Email) -> None:
    assert_type(deliver(email), int)
    assert_type(deliver.result(deliver.using(delay=60).enqueue(email, delay=1)), int)
    assert_type(fetch.result(fetch.enqueue("a")), bytes)
    assert_type(await fetch.result_async(await fetch.enqueue_async("a")), bytes)
    assert_type(pay.result(pay.enqueue(30)), bool)
    assert_type(pay_interest.result(pay_interest.enqueue(percent=2)), int)
    assert_type(price("tea"), int)
    assert_type(await stock("tea"), int)
    pay.enqueue_in(tx, cents=30)
    assert_type(pay.enqueue_many({"cents": cents} for cents in range(3)), list[str])
    assert_type(await fetch.enqueue_many_async([{"url": "a"}]), list[str])
    pay.enqueue_many([30])  # refused
    clean_up.enqueue()
    clean_up(7)  # refused
    deliver.enqueue("ada")  # refused
    deliver.using(priority=1).enqueue()  # refused
    deliver.using(dealy=5)  # refused
    deliver.enqueue_in(tx, email, cc="grace")  # refused
    await fetch.enqueue_async(7)  # refused
    pay.enqueue(tx, 30)  # refused
    pay_interest.enqueue("2")  # refused
    price(7)  # refused
    await stock(7)  # refused
    app.job(max_attempts="many")  # refused

def misspelled() -> None:
    from gimmal import Transacton  # refused
    from gimmal.testing import LocalClustre  # refused
    gimmal.conect("db1")  # refused
    gimmal.errors.NoRoute(gimmal.__version__)
"""

Errors = list[tuple[str, int, str]]
"""The file name, line and text of each error."""


def scripts_of(page: Path) -> dict[str, str]:
    """Return the programs of a page by file name, with the line numbers of the page."""
    blocks_by_file: dict[str, list[doc_pages.Block]] = {}
    for block in doc_pages.blocks_of(page.read_text(encoding="utf-8")):
        if block.tag == "python":
            name = block.file or re.sub(r"\W", "_", f"page_{page.stem}") + ".py"  # files may import each other
            blocks_by_file.setdefault(name, []).append(block)
    return {name: doc_pages.script_of(blocks) for name, blocks in blocks_by_file.items()}


def mypy(directory: Path) -> Errors:
    # With the settings of the project, it can use the cache of `make check`.
    done = doc_pages.run_tool([sys.executable, "-m", "mypy", "--strict", "--output", "json", *scripts_in(directory)])
    found = [json.loads(line) for line in done.stdout.splitlines() if line]
    return [(Path(one["file"]).name, one["line"], one["message"]) for one in found if one["severity"] == "error"]


def pyright(directory: Path) -> Errors:
    (directory / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
    done = doc_pages.run_tool(command, directory, PYRIGHT_PYTHON_IGNORE_WARNINGS="1")  # else it looks for updates
    found = json.loads(done.stdout)["generalDiagnostics"]
    return [(Path(one["file"]).name, one["range"]["start"]["line"] + 1, one["message"]) for one in found]


def scripts_in(directory: Path) -> list[str]:
    return sorted(map(str, directory.glob("*.py")))


@pytest.mark.parametrize("checker", [mypy, pyright])
def test_it_reports_only_the_wrong_payloads(checker: Callable[[Path], Errors], tmp_path: Path) -> None:
    for page in PAGES:
        for name, script in scripts_of(page).items():
            assert not (tmp_path / name).exists()
            (tmp_path / name).write_text(script)
    assert len(scripts_in(tmp_path)) >= 5
    (tmp_path / "uses.py").write_text(USES)
    wrong = {("uses.py", number) for number, line in enumerate(USES.splitlines(), 1) if line.endswith("# refused")}
    errors = checker(tmp_path)
    assert [error for error in errors if error[:2] not in wrong] == []
    assert {error[:2] for error in errors} == wrong
