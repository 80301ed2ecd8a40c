"""`gimmal export` and `gimmal import`: keys as JSON lines, for people and other programs."""

import sys
from dataclasses import asdict
from typing import Annotated, Final

import typer

from gimmal.cli.app import DEFAULT_SEEDS, DONE, FAILED, Json, Seeds, Timeout, app, counted, print_json, print_text
from gimmal.cli.keys import given

_TIMEOUT_S: Final = 30.0


@app.command()
def export(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX")] = "",
    *,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = _TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Print all keys that start with PREFIX, or all keys, as JSON lines.

    A collection is one line, with its type. A key with a time to live has its time of expiry.

    Keys that are written meanwhile may be missing or printed twice. Queues are not exported, `gimmal backup` includes
    them. --json changes only the form of errors. Exits with status 1 if values that cannot be read were left out;
    standard error names their keys.
    """
    import asyncio  # noqa: PLC0415 - see gimmal.cli

    from gimmal.cli.json_lines.exporting import export_keys  # noqa: PLC0415
    from gimmal.cli.progress import shown_progress  # noqa: PLC0415

    with shown_progress(is_wanted=not sys.stdout.isatty()) as progress:  # the line would mix with the keys
        return FAILED if asyncio.run(export_keys(given(prefix), seeds, timeout, progress)) else DONE


@app.command("import")
def import_(
    *,
    keep_existing: Annotated[
        bool, typer.Option("--keep-existing", help="Load only the keys that do not exist.")
    ] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = _TIMEOUT_S,
    as_json: Json = False,
) -> None:
    """Load keys from standard input, in the format that `gimmal export` prints.

    Existing keys are replaced; for a large collection this takes several writes. Keys that have expired since the
    export are skipped. If the command fails, it may already have set some of the keys, but a malformed line changes
    nothing of its key. Run it again with the whole input.

    With --keep-existing, a key that exists stays as it is, even if a client creates it during the import. A large
    collection takes several writes, which also keep the members that a client sets meanwhile. If the command fails
    between these writes, it names that key. Delete it before you run the command again.
    """
    import asyncio  # noqa: PLC0415 - see gimmal.cli

    from gimmal.cli.json_lines.importing import import_keys  # noqa: PLC0415
    from gimmal.cli.progress import shown_progress  # noqa: PLC0415

    with shown_progress(is_wanted=not sys.stdin.isatty()) as progress:
        counts = asyncio.run(import_keys(sys.stdin.buffer, seeds, timeout, progress, keep_existing=keep_existing))
    if as_json:
        print_json(asdict(counts))
        return
    kept = f", and kept {counted(counts.kept, 'existing key')}" if counts.kept else ""
    print_text(f"imported {counted(counts.imported, 'key')}{kept}")
    if counts.expired:
        print_text(f"skipped {counted(counts.expired, 'expired key')}")
