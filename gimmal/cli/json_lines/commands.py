"""`gimmal export` and `gimmal import`: keys as JSON lines, for people and other programs."""

import sys
from dataclasses import asdict
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Final

import typer

from gimmal.admin.amounts import counted, shown_bytes
from gimmal.cli.app import DEFAULT_SEEDS, DONE, FAILED, Json, Seeds, Timeout, app, print_json, print_text
from gimmal.cli.keys import given
from gimmal.errors import InvalidArgument

if TYPE_CHECKING:
    from gimmal.transfer.from_redis.used_commands import UsedCommands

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
    from_redis: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Copy a running Redis or Redis Cluster instead, such as redis://old-host:6379 with all databases, or "
            "rediss://old-host/2 with TLS and one. The password may be in REDISCLI_AUTH.",
        ),
    ] = None,
    share_keys: Annotated[
        bool, typer.Option("--share-keys", help="Store the keys of Redis for Python clients, not for the gateway.")
    ] = False,
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            is_eager=True,  # `resolve_seeds` then opens no local store
            help="Copy nothing from Redis: only check its commands and settings, and measure its keys.",
        ),
    ] = False,
    accept_missing: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COMMANDS",
            help="Commands that Redis has served and the gateway may lack, separated by commas, such as PFADD,SETBIT.",
        ),
    ] = None,
    keep_existing: Annotated[
        bool, typer.Option("--keep-existing", help="Load only the keys that do not exist.")
    ] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = _TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Load keys from standard input, in the format that `gimmal export` prints, or from Redis.

    Existing keys are replaced; for a large collection this takes several writes. Keys that have expired since the
    export are skipped. If the command fails, it may already have set some of the keys, but a malformed line changes
    nothing of its key. Run it again with the whole input.

    With --keep-existing, a key that exists stays as it is, even if a client creates it during the import. A large
    collection takes several writes, which also keep the members that a client sets meanwhile. If the command fails
    between these writes, it names that key. Delete it before you run the command again.

    With --from-redis, each database becomes that of `gimmal redis` with the same number. At the end, both sides are
    compared. Exits with status 1 if keys were left out or differ, or if Redis has served a command that the gateway
    lacks; standard error names them. --check tells most of that while the applications still run, and needs no cluster.
    """
    if from_redis is not None and not from_redis.strip():  # else all databases of a local Redis would replace keys
        raise InvalidArgument("import: --from-redis is empty; name a Redis, such as redis://old-host:6379")
    if from_redis is not None and keep_existing:
        raise InvalidArgument("import: --keep-existing is only for standard input; a copy of Redis replaces its keys")
    accept = [name for names in accept_missing or () for name in names.split(",")]
    if from_redis is not None and check:
        return _check_redis(from_redis, accept, share_keys=share_keys, as_json=as_json)
    if from_redis is not None:
        return _import_from_redis(from_redis, seeds, timeout, accept, share_keys=share_keys, as_json=as_json)
    for option, is_given in {"--share-keys": share_keys, "--check": check, "--accept-missing": bool(accept)}.items():
        if is_given:
            raise InvalidArgument(f"import: {option} needs --from-redis")
    return _import_lines(seeds, timeout, keep_existing=keep_existing, as_json=as_json)


def _import_lines(seeds: str, timeout: float, *, keep_existing: bool, as_json: bool) -> int:
    import asyncio  # noqa: PLC0415 - see gimmal.cli

    from gimmal.cli.json_lines.importing import import_keys  # noqa: PLC0415
    from gimmal.cli.progress import shown_progress  # noqa: PLC0415

    with shown_progress(is_wanted=not sys.stdin.isatty()) as progress:
        counts = asyncio.run(import_keys(sys.stdin.buffer, seeds, timeout, progress, keep_existing=keep_existing))
    if as_json:
        print_json(asdict(counts))
        return DONE
    kept = f", and kept {counted(counts.kept, 'existing key')}" if counts.kept else ""
    print_text(f"imported {counted(counts.imported, 'key')}{kept}")
    if counts.expired:
        print_text(f"skipped {counted(counts.expired, 'expired key')}")
    return DONE


def _import_from_redis(
    url: str, seeds: str, timeout: float, accept: list[str], *, share_keys: bool, as_json: bool
) -> int:
    import asyncio  # noqa: PLC0415 - see gimmal.cli

    from gimmal.cli.progress import shown_progress  # noqa: PLC0415
    from gimmal.transfer.from_redis.copying import import_from_redis  # noqa: PLC0415

    with shown_progress() as progress:
        copy = import_from_redis(url, seeds, timeout, progress, share_keys=share_keys, accept=accept)
        commands, databases = asyncio.run(copy)
    for one in [] if as_json else databases:
        print_text(f"database {one.database}: imported {counted(one.imported, 'key')}, left out {one.left_out:,}")
        print_text(f"  Redis has {counted(one.in_redis, 'key')}, and gimmal {one.in_gimmal:,}")
        print_text(f"  compared {counted(one.compared, 'key')}; different: {one.different:,}")
    _print_summary(commands, list(map(asdict, databases)), as_json=as_json)
    return DONE if not commands.missing and all(one.is_complete for one in databases) else FAILED


def _check_redis(url: str, accept: list[str], *, share_keys: bool, as_json: bool) -> int:
    from gimmal.cli.progress import shown_progress  # noqa: PLC0415 - see gimmal.cli
    from gimmal.transfer.from_redis.trial import check_redis  # noqa: PLC0415

    with shown_progress() as progress:
        commands, settings, databases = check_redis(url, progress, share_keys=share_keys, accept=accept)
    for one in [] if as_json else databases:
        print_text(f"database {one.database}: would import {counted(one.keys, 'key')}, and leave out {one.left_out:,}")
        print_text(
            f"  names and contents: {shown_bytes(one.size_bytes)}; largest key: {shown_bytes(one.largest_bytes)}"
        )
    _print_summary(commands, list(map(asdict, databases)), as_json=as_json, settings=asdict(settings))
    is_fit = commands.is_counted and not commands.missing and settings.is_fit
    return DONE if is_fit and all(one.is_complete for one in databases) else FAILED


def _print_summary(commands: "UsedCommands", databases: list[dict[str, int]], *, as_json: bool, **more: object) -> None:
    if as_json:
        print_json({"databases": databases, "commands": asdict(commands), **more})
        return
    if not databases:
        print_text("Redis has no keys")
    if commands.is_counted:
        uptime = timedelta(seconds=commands.uptime_s)
        print_text(
            f"commands that the gateway lacks: {', '.join(commands.missing) or 'none'} (Redis has run for {uptime})"
        )
    for kind, names in (("accepted", commands.accepted), ("taken for those of operators", commands.of_operators)):
        if names:
            print_text(f"  besides, {kind}: {', '.join(names)}")
