"""The command `gimmal demo`, which runs the chapters and prints their result."""

import time
from typing import Final

from gimmal.cli.app import DONE, FAILED, Json, app, print_json
from gimmal.system.posix import require_posix

_DESCRIPTORS: Final = 4_096  # its clients need about 250, and macOS allows 256 by default


@app.command()
def demo(*, as_json: Json = False) -> int:
    """Start three nodes, kill some, and check the guarantees.

    Runs for about 30 seconds on free ports of this machine and leaves no process or file behind. Exits with status 1 if
    a check failed.
    """
    require_posix("run the demo")
    from rich.console import Console  # noqa: PLC0415 - see gimmal.cli

    from gimmal.cli.demo.chapters import run_chapters  # noqa: PLC0415
    from gimmal.cli.demo.report import CheckFailed, Report  # noqa: PLC0415
    from gimmal.system.calls import raise_descriptor_limit  # noqa: PLC0415

    raise_descriptor_limit(_DESCRIPTORS)
    console = Console(quiet=as_json, highlight=False, soft_wrap=True)
    report = Report(console)
    started_at_s = time.monotonic()
    try:
        run_chapters(report)
    except CheckFailed as failure:
        report.failed(failure)
        if as_json:
            print_json({"error": "CheckFailed", "message": str(failure)})
        return FAILED
    seconds = time.monotonic() - started_at_s
    console.print(f"\n[bold green]All {report.checks_count} checks passed[/] in {seconds:.1f} s.")
    if as_json:
        chapters = [
            {"title": title, "checks": checks, "seconds": round(chapter_s, 3)}
            for title, checks, chapter_s in report.chapters
        ]
        print_json({"checks": report.checks_count, "seconds": round(seconds, 3), "chapters": chapters})
    return DONE
