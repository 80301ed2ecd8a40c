"""`gimmal backup` and `gimmal restore`: all keys and queues of a cluster in one file."""

import time
from pathlib import Path
from typing import Annotated, Final

import typer

from gimmal.cli.app import DEFAULT_SEEDS, Json, Seeds, Timeout, app, counted, print_json, print_text

_TIMEOUT_S: Final = 30.0

File = Annotated[Path, typer.Argument(metavar="FILE", help="The backup.")]


@app.command()
def backup(
    file: File,
    *,
    check: Annotated[
        bool, typer.Option("--check", help="Make no backup, but read an existing one and show what it has.")
    ] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = _TIMEOUT_S,
    as_json: Json = False,
) -> None:
    """Write all keys and queues of a running cluster into FILE.

    FILE gets its name when it is complete, and replaces an earlier one then. Each partition is consistent; partitions
    are read one after the other, while clients may write. --check reads the whole file and contacts no cluster.
    """
    from gimmal.client.admin.backup import back_up, check_backup  # noqa: PLC0415
    from gimmal.client.sync.client import connect  # noqa: PLC0415

    if not check:
        with connect(seeds, timeout=timeout) as client:
            back_up(client, file, timeout)
    contents = check_backup(file)
    if as_json:
        print_json(contents._asdict())
        return
    took_s = contents.ended_at - contents.started_at
    begun = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(contents.started_at))
    found = f"{counted(contents.keys, 'key')}, {counted(contents.queues, 'queue')}"
    messages = counted(contents.messages, "message")
    print_text(f"{file}: {found} with {messages}, read at {begun} in {took_s:.1f} s")


@app.command()
def restore(
    file: File,
    *,
    replace: Annotated[
        bool, typer.Option("--replace", help="Delete all keys and queues of the cluster first.")
    ] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = _TIMEOUT_S,
    as_json: Json = False,
) -> None:
    """Load a backup into an empty cluster with any number of nodes and partitions.

    Stop producers and consumers first. After an interrupted restore, begin again with --replace. Exit status 1: the
    cluster is not empty, or FILE is incomplete or damaged; then nothing was changed.
    """
    from gimmal.client.admin.backup import restore_backup  # noqa: PLC0415
    from gimmal.client.sync.client import connect  # noqa: PLC0415

    with connect(seeds, timeout=timeout) as client:
        loaded = restore_backup(client, file, timeout, replace=replace)
    if as_json:
        print_json(loaded._asdict())
    else:
        print_text(f"restored {counted(loaded.keys, 'key')} and {counted(loaded.messages, 'message')}")
