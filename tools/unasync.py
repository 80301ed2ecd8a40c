"""Writes the operations, the queue and the lock for threads from those for asyncio, without `async` and `await`.

Run it after each change of one of `SOURCES`. `make check` fails if a generated file is not up to date.
"""

import re
import subprocess
import sys
from pathlib import Path

CLIENT = Path(__file__).resolve().parent.parent / "gimmal" / "client"
_NAMES = (
    "cached", "collections", "ephemeral", "keys", "lock", "operations", "pages", "queue", "queue_admin", "transaction",
)  # fmt: skip
SOURCES = tuple(CLIENT / "aio" / f"{name}.py" for name in _NAMES)

HEADER = "# Generated from aio/{name} by `python tools/unasync.py`. Change that file, not this one.\n"
REPLACEMENTS = (
    (r"\basync (?=def\b|with\b|for\b)", ""),
    (r" *@must_be_awaited\n", ""),
    (r"\bPendingSubscription\((.*)\)", r"\1"),
    (r"\bPendingSubscription\b", "Subscription"),
    (r"\banext\b", "next"),
    (r"\bAwaitable\[(\w+(?:\[\w+\])?)\]", r"\1"),
    (r"\b__a(?=enter__|exit__|iter__|next__)", "__"),
    (r"\baclose\b", "close"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\bfrom asyncio import Future\b", "from concurrent.futures import Future"),
    (r"\bimport asyncio\b", "import threading"),
    (r"\basyncio\.current_task\b", "threading.get_ident"),
    (r"\basyncio\.sleep\b", "time.sleep"),
    (r"\bawait ", ""),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\bAbstractAsyncContextManager\b", "AbstractContextManager"),
    (r"\bCoroutine\[Any, Any, (\w+)\]", r"\1"),
    (r"\bgimmal\.client\.aio\b", "gimmal.client.sync"),
    (r"\bawaits=True\b", "awaits=False"),
    (r"\bfor asyncio\b", "for threads"),
    (r"\btask(?=s?\b)", "thread"),
)


def target_of(source: Path) -> Path:
    """Return the file that is generated from a source."""
    return CLIENT / "sync" / source.name


def unasync(text: str, name: str) -> str:
    """Return the code for threads, formatted. `name` is that of the source."""
    for pattern, replacement in REPLACEMENTS:
        text = re.sub(pattern, replacement, text)
    return _ruff(
        "format", _ruff("check", HEADER.format(name=name) + text, "--select", "I,F401,UP028", "--fix", "--unsafe-fixes")
    )


def _ruff(command: str, text: str, *options: str) -> str:
    line = [
        sys.executable,
        "-m",
        "ruff",
        command,
        *options,
        "--quiet",
        "--stdin-filename",
        str(CLIENT / "sync" / "client.py"),
        "-",
    ]
    return subprocess.run(line, input=text, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    for source in SOURCES:
        target_of(source).write_text(unasync(source.read_text(encoding="utf-8"), source.name), encoding="utf-8")
