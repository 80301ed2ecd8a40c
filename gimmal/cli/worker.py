"""The commands that run and show the jobs of an application: `gimmal worker` and `gimmal dashboard`."""

from typing import Annotated

import typer

from gimmal.cli.app import (
    DEFAULT_SEEDS,
    DONE,
    FAILED,
    Json,
    Seeds,
    Timeout,
    app,
    connected,
    print_json,
    print_text,
    to_json,
)
from gimmal.cli.keys import TIMEOUT_S
from gimmal.system.signals import stop_signals


@app.command()
def dashboard(
    context: typer.Context,
    *,
    port: Annotated[
        int, typer.Option(metavar="NUMBER", min=0, max=65_535, help="Port on 127.0.0.1. 0: any free one.")
    ] = 0,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> None:
    """Serve a page on which you can see why jobs fail, and retry them.

    The command prints the URL, and runs until Ctrl-C. Only this machine can reach the page. Keep the URL secret:
    whoever has it acts with your credentials.
    """
    from gimmal.monitoring.dashboard import Dashboard  # noqa: PLC0415 - see gimmal.cli

    with connected(context.meta.get("store_url", seeds), timeout) as client:
        page = Dashboard(client, port)
        print_text(to_json({"url": page.url}) if as_json else f"The dashboard is at {page.url} (Ctrl-C stops it)")
        page.run()


@app.command()
def worker(
    target: Annotated[str, typer.Argument(metavar="MODULE:NAME", help="A gimmal.App. The default NAME is app.")],
    *,
    processes: Annotated[int, typer.Option(metavar="N", min=1, help="Number of processes that run jobs.")] = 1,
    concurrency: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, help="Plain jobs that one process runs at a time, and async jobs of each kind."
        ),
    ] = 4,
    max_jobs: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Replace a process when it has finished so many jobs.")
    ] = None,
    only: Annotated[list[str] | None, typer.Option(metavar="PATTERN", help="Run only the jobs that match.")] = None,
    excluded: Annotated[
        list[str] | None, typer.Option("--except", metavar="PATTERN", help="Leave out the jobs that match.")
    ] = None,
    shutdown_timeout: Annotated[
        float, typer.Option(metavar="SECONDS", min=0, help="How long running jobs may continue after the signal.")
    ] = 25,
    quiet: Annotated[bool, typer.Option("--quiet", help="Do not log the jobs that are completed.")] = False,
    as_json: Json = False,
) -> int:
    """Run the jobs of an application until SIGTERM, SIGHUP or Ctrl-C.

    The module is imported from the current directory or the installed packages. The store is that of the app, by
    default the one in GIMMAL_URL. The worker waits until it is available, and replaces processes that exit or hang.

    A PATTERN is the name or the route of a job, with wildcards as in 'report_*'. Both options can be repeated.

    The exit status is 1 if the application cannot start, or if processes had to be killed, as after a second signal.
    """
    from gimmal.worker.supervisor import Options, Supervisor  # noqa: PLC0415

    options = Options(target, processes, concurrency, max_jobs, only or ["*"], excluded or [], shutdown_timeout, quiet)
    is_clean = Supervisor(options).run(stop_signals())
    if as_json:
        print_json({"worker": target, "stopped": is_clean})
    return DONE if is_clean else FAILED
