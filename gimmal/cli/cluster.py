"""`gimmal status` reports the state of a cluster, and `gimmal health` that of one node."""

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gimmal.cli.app import (
    DEFAULT_ADDRESS,
    DEFAULT_SEEDS,
    DONE,
    FAILED,
    Json,
    Seeds,
    Timeout,
    app,
    print_json,
    print_text,
)
from gimmal.cli.redundancy import notes
from gimmal.cli.status_report import ClusterReport
from gimmal.cli.status_requests import fetch_report
from gimmal.errors import GimmalError, NoRoute
from gimmal.monitoring.readiness import risk_of_stopping

if TYPE_CHECKING:
    from collections.abc import Iterator


_STATUS_TIMEOUT_S = 2.0
_INTERVAL_S = 1.0
_INTERVAL_MIN_S = 0.1
_INTERVAL_MAX_S = 3600.0


@app.command()
def status(
    *,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = _STATUS_TIMEOUT_S,
    watch: Annotated[bool, typer.Option("--watch", help="Repeat until Ctrl-C.")] = False,
    interval: Annotated[
        float,
        typer.Option(
            min=_INTERVAL_MIN_S, max=_INTERVAL_MAX_S, metavar="SECONDS", help="Pause between reports with --watch."
        ),
    ] = _INTERVAL_S,
    as_json: Json = False,
) -> int:
    """Show the nodes of a cluster and their state.

    A node that does not reply within the timeout is shown as unreachable. A narrow terminal shows fewer columns. With
    --watch and --json, each report is one line. Exit status 1: no node replied, or the nodes have not formed a cluster
    yet.
    """
    from gimmal.client.seeds import parse_seeds  # noqa: PLC0415 - see gimmal.cli
    from gimmal.client.transport import check_timeout  # noqa: PLC0415

    addresses = parse_seeds(seeds)
    check_timeout(timeout)
    if watch:
        return _watch(addresses, timeout, interval, as_json=as_json)
    report = fetch_report(addresses, timeout)
    if as_json:
        print_json(_fields(report))
    else:
        from gimmal.cli.status_table import console, rendered  # noqa: PLC0415 - see gimmal.cli

        output = console()
        output.print(rendered(report, output.width))
    return DONE if report.cluster is not None else FAILED


def _watch(seeds: tuple[str, ...], timeout: float, interval: float, *, as_json: bool) -> int:
    """Print reports and errors until Ctrl-C."""
    try:
        if as_json:
            for report in _reports(seeds, timeout, interval):
                print_json(_fields(report))
        else:
            from gimmal.cli.status_table import follow  # noqa: PLC0415 - see gimmal.cli

            follow(_reports(seeds, timeout, interval))
    except KeyboardInterrupt:
        pass
    return DONE


def _fields(report: "ClusterReport | GimmalError") -> dict[str, Any]:
    if isinstance(report, GimmalError):
        return {"error": type(report).__name__, "message": str(report)}
    return {**report.as_fields(), "notes": notes(report)}


def _reports(seeds: tuple[str, ...], timeout: float, interval: float) -> "Iterator[ClusterReport | GimmalError]":
    """Yield a report or an error per interval. Nodes of earlier reports replace seeds that have failed."""
    known = seeds
    while True:
        try:
            report = fetch_report(known, timeout)
        except GimmalError as error:
            yield error
        else:
            known = tuple(dict.fromkeys([*seeds, *(node.address for node in report.nodes)]))
            yield report
        time.sleep(interval)


@app.command()
def health(
    *,
    node: Annotated[
        str, typer.Option(envvar="GIMMAL_CLIENT", metavar="HOST:PORT", help="The node's client address.")
    ] = DEFAULT_ADDRESS,
    in_sync: Annotated[
        bool,
        typer.Option("--in-sync", help="Also require that no partition on the node lacks a replica."),
    ] = False,
    timeout: Timeout = _STATUS_TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Check whether one node is serving.

    For health checks of containers: the command contacts no other node. With --in-sync, it checks whether the node may
    be stopped: the meta group has a majority, and all replicas of its partitions are in sync, here and on other nodes.
    Exit status 1: the node is not serving, not reachable, or must not be stopped.
    """
    from gimmal.client.admin import ask_status  # noqa: PLC0415 - see gimmal.cli
    from gimmal.client.diagnosis import explain  # noqa: PLC0415
    from gimmal.client.key_source import find_key  # noqa: PLC0415
    from gimmal.client.seeds import parse_seeds  # noqa: PLC0415
    from gimmal.client.transport import check_timeout  # noqa: PLC0415

    (address, *_) = parse_seeds(node)
    host, _, port = address.rpartition(":")
    if host in ("*", "0.0.0.0"):  # noqa: S104 - GIMMAL_CLIENT of a node may be a wildcard address
        address = f"127.0.0.1:{port}"
    try:
        node_status = ask_status(address, check_timeout(timeout))
    except NoRoute as error:
        raise NoRoute(f"{error} ({explain(address, find_key(None))})") from None
    risk = risk_of_stopping(node_status) if in_sync else ""
    is_healthy = node_status["state"] == "serving" and not risk
    if as_json:
        print_json({"healthy": is_healthy, "address": address, **node_status})
    else:
        reason = f" ({node_status['why']})" if node_status.get("why") else ""
        print_text(f"node {node_status['name']} at {address}: {node_status['state']}{reason}{risk}")
    return DONE if is_healthy else FAILED
