"""The commands that decide where replicas are: `gimmal drain`, `forget`, `weight`, `replicas` and `rebalance`.

The first three decide how many replicas a node gets. `replicas` sets the replication factor, and `rebalance` controls
which replicas are moved. The leader of the meta group moves the replicas. The commands only change the cluster's
metadata, and show the progress.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final

import typer

from gimmal.admin.amounts import counted, shown_bytes
from gimmal.admin.discovery import fetch_cluster
from gimmal.admin.redundancy import replica_bytes, waits_for, why_not_drained
from gimmal.admin.report import ClusterReport, fetch_for_decision, fetch_report, is_empty
from gimmal.cli.admin.meta_group import TIMEOUT_S, print_result, send_command
from gimmal.cli.app import (
    DEFAULT_SEEDS,
    DONE,
    Json,
    Seeds,
    Timeout,
    app,
    connected,
    print_json,
    print_problem,
    print_table,
    print_text,
)
from gimmal.cluster.table import FENCED, REBALANCE_ALL, REBALANCE_NONE, REBALANCE_REPAIRS
from gimmal.errors import InvalidArgument, NoRoute, OperationTimeout
from gimmal.hashing import WEIGHT_MAX

if TYPE_CHECKING:
    from gimmal.admin.balance import NodePlan
    from gimmal.client.cluster_info import Cluster, NodeInfo


_POLL_INTERVAL_S: Final = 0.5
_REPORTS_EVERY_S: Final = 2.0
_STATUS_TIMEOUT_S: Final = 1.0
_AS_REGISTERED: Final = "default"

Node = Annotated[str, typer.Argument(metavar="NODE", help="Name of the node.")]
Wait = Annotated[
    float | None,
    typer.Option(
        min=0.0, metavar="SECONDS", help="Maximum time to wait for completion. With 0, exit at once. Default: no limit."
    ),
]


@app.command()
def drain(
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Names of the nodes.")],
    *,
    fewer_replicas: Annotated[
        bool, typer.Option("--fewer-replicas", help="Drain even if too few nodes remain for the replication factor.")
    ] = False,
    wait: Wait = None,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Move all replicas off one or several nodes, so that they can be removed from the cluster.

    Name all nodes that you want to remove in one command, so that no replica moves to a node that is drained next. The
    nodes keep serving clients meanwhile, and hand on their votes. The drain continues even if you interrupt this
    command. To undo it, run `gimmal weight NODE default` for each node.

    Exits with status 1 if the drain is refused, or is not complete within --wait. A refusal drains none of the nodes.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415
    from gimmal.cluster.meta.commands import drain_command  # noqa: PLC0415

    names = list(dict.fromkeys(nodes))
    report = fetch_report(seeds, timeout)
    command = drain_command(names, accepts_fewer_replicas=fewer_replicas)
    if refusal := _why_refused(names, report, accepts_fewer_replicas=fewer_replicas):
        return print_result(refusal, is_done=False, as_json=as_json, nodes=names, drained=False)
    reply = send_command(seeds, command, timeout)
    if reply.outcome != Outcome.DONE:
        return print_result(reply.text, is_done=False, as_json=as_json, nodes=names, drained=False)
    with _note_on_interrupt("drain", names):
        _warn_of_lone_voter(names, report.cluster)
        rows, problem = _wait_for_move(names, seeds, timeout, wait, is_quiet=as_json)
    if rows:
        text = f"{_left_on(rows)}; the drain continues"
    else:
        text = f"{names[0]} is drained: stop it" if len(names) == 1 else f"{', '.join(names)} are drained: stop them"
    is_done = not rows or (wait == 0 and not problem)
    return print_result(problem or text, is_done=is_done, as_json=as_json, nodes=names, drained=not rows)


def _why_refused(names: list[str], report: ClusterReport, *, accepts_fewer_replicas: bool) -> str:
    """Return why a drain must not be sent to the meta group, or an empty text."""
    known = [] if report.cluster is None else [row.name for row in report.cluster.nodes]
    if known and (unknown := [name for name in names if name not in known]):
        return f"there is no node {' or '.join(map(repr, unknown))}; nodes: {', '.join(sorted(known))}"
    problem = "" if accepts_fewer_replicas else why_not_drained(set(names), report)
    return problem and f"cannot drain {', '.join(names)}: {problem}. Add a node, or raise max_memory"


@contextmanager
def _note_on_interrupt(action: str, names: list[str]) -> Iterator[None]:
    """Tell an operator who presses Ctrl-C that this has stopped only the wait."""
    try:
        yield
    except KeyboardInterrupt:
        undo = f"{names[0]} default" if len(names) == 1 else f"NODE default for each of {', '.join(names)}"
        print_problem(f"the {action} continues. To undo it, run gimmal weight {undo}")
        raise


@app.command()
def forget(
    node: Node,
    *,
    wait: Wait = None,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Remove a failed node that will not return.

    The other nodes take over its replicas and its vote at once. Without this command, the cluster first waits for the
    node, by default for 60 s.

    Exits with status 1 if the node is still alive, or if the removal is not complete within --wait.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415 - see gimmal.cli
    from gimmal.cluster.meta.commands import set_weight_command  # noqa: PLC0415 - see gimmal.cli

    cluster = fetch_cluster(seeds, timeout)
    row = _row_of(node, cluster)
    if row is not None and row.state != FENCED:
        text = f"cannot forget {node}: the cluster has not declared it failed. If it has just failed, retry"
        text += f"; if it runs, run gimmal drain {node} and stop it"
        text = fetch_for_decision(seeds, timeout).outage or text  # without a majority, no node is declared failed
        return print_result(text, is_done=False, as_json=as_json, node=node, removed=False)
    reply = send_command(seeds, set_weight_command(node, 0, accepts_fewer_replicas=True), timeout)
    if reply.outcome != Outcome.DONE:
        return print_result(reply.text, is_done=False, as_json=as_json, node=node, removed=False)
    with _note_on_interrupt("removal", [node]):
        _warn_of_lone_voter([node], cluster)
        rows, problem = _wait_for_move([node], seeds, timeout, wait, is_quiet=as_json, until_removed=True)
    text = f"{_left_on(rows)}; the removal continues" if rows else f"{node} was removed"
    is_done = not rows or (wait == 0 and not problem)
    return print_result(problem or text, is_done=is_done, as_json=as_json, node=node, removed=not rows)


@app.command()
def weight(
    node: Node,
    weight: Annotated[str, typer.Argument(metavar="WEIGHT", help="A positive integer, or `default`.")],
    *,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Set a node's weight, which is its relative share of the data.

    For example, a node with weight 2 gets twice as many replicas as one with weight 1. This overrides the node's own
    setting, even after a restart. `default` restores that setting, and also undoes `gimmal drain`.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415 - see gimmal.cli
    from gimmal.cluster.meta.commands import set_weight_command  # noqa: PLC0415 - see gimmal.cli

    if weight != _AS_REGISTERED and not (weight.isascii() and weight.isdigit() and 1 <= int(weight) <= WEIGHT_MAX):
        text = f"WEIGHT must be {_AS_REGISTERED} or 1 to {WEIGHT_MAX}, not {weight!r}"
        raise InvalidArgument(f"{text}: to remove all replicas from a node, run gimmal drain")
    number = -1 if weight == _AS_REGISTERED else int(weight)
    reply = send_command(seeds, set_weight_command(node, number), timeout)
    is_done = reply.outcome == Outcome.DONE
    text = f"{node} has weight {weight}" if is_done else reply.text
    return print_result(text, is_done=is_done, as_json=as_json, node=node, weight=weight, accepted=is_done)


def _wait_for_move(
    names: list[str], seeds: str, timeout: float, wait: float | None, *, is_quiet: bool, until_removed: bool = False
) -> "tuple[list[NodeInfo], str]":
    """Show the progress until nodes are empty or were removed, or the time is over. Print what the moves wait for.

    Return the rows of those that are not done, and why one never will be, if another operator or its return has ended
    the move.
    """
    from gimmal.cli.progress import shown_progress  # noqa: PLC0415

    give_up_at = time.monotonic() + (math.inf if wait is None else wait)
    subject = names[0] if len(names) == 1 else counted(len(names), "node")
    reported, reports_at, has_begun, held_max = "", 0.0, False, 0
    with connected(seeds, timeout) as client, shown_progress() as progress:
        progress.begin(f"{'forget' if until_removed else 'drain'} {subject}", "replica")
        cluster = client.cluster()
        while True:
            named, now = [row for row in cluster.nodes if row.name in names], time.monotonic()
            rows = [row for row in named if until_removed or not is_empty(row)]
            held = sum(row.partitions_held for row in rows)
            held_max = max(held_max, held)
            progress.update(held_max - held, 1 - held / held_max if held_max else None)
            has_begun = has_begun or not any(row.weight for row in named)  # the first table may precede the command
            problems = [text for row in rows if has_begun and (text := _ended(row, until_removed=until_removed))]
            if not rows or problems or now >= give_up_at:
                return rows, "; ".join(problems)
            if not is_quiet and now >= reports_at:
                obstacle = _obstacle(cluster, seeds, timeout)
                if obstacle and obstacle != reported:
                    progress.print_problem(f"{subject}: {obstacle}")
                reported, reports_at = obstacle, now + _REPORTS_EVERY_S
            time.sleep(min(_POLL_INTERVAL_S, give_up_at - now))
            try:
                cluster = client.cluster()
            except (NoRoute, OperationTimeout) as error:
                if not is_quiet:
                    progress.print_problem(f"{error}: still waiting")


def _ended(row: "NodeInfo", *, until_removed: bool) -> str:
    """Return why a node keeps its replicas or its place in the cluster, or an empty text."""
    if row.weight:
        return f"{row.name} stays: another command has set its weight to {row.weight}"
    if until_removed and row.state != FENCED:
        return f"{row.name} has returned: to keep it, run gimmal weight {row.name} default; else drain and stop it"
    return ""


def _row_of(name: str, cluster: "Cluster") -> "NodeInfo | None":
    return next((node for node in cluster.nodes if node.name == name), None)


def _left_on(rows: "list[NodeInfo]") -> str:
    """Return what these nodes still have."""
    texts = []
    for row in rows:
        parts = [counted(row.partitions_held, "replica") if row.partitions_held else "", "a vote" if row.role else ""]
        texts.append(f"{row.name} has {' and '.join(filter(None, parts)) or 'no replica'} left")
    return ", ".join(texts)


def _obstacle(cluster: "Cluster", seeds: str, timeout: float) -> str:
    """Return what the moves wait for, or an empty text."""
    if cluster.rebalancing != REBALANCE_ALL:
        state = "paused" if cluster.rebalancing == REBALANCE_NONE else "limited to repairs"
        return f"rebalancing is {state}: run gimmal rebalance --resume"
    try:
        report = fetch_report(seeds, min(timeout, _STATUS_TIMEOUT_S))
    except (NoRoute, OperationTimeout):
        return ""
    reason = report.outage or waits_for(report)
    return f"waiting: {reason}" if reason else ""


def _warn_of_lone_voter(names: list[str], cluster: "Cluster | None") -> None:
    """Print what it means if the cluster without these nodes has a single voter, but several nodes."""
    from gimmal.cluster.meta.voters import voters_wanted  # noqa: PLC0415 - see gimmal.cli

    others = [node for node in cluster.nodes if node.name not in names] if cluster is not None else []
    left = sum(node.weight > 0 and node.state != FENCED for node in others)
    if left > 1 and voters_wanted(left) == 1:
        text = f"{left} nodes are left, and only one of them votes: if it fails, the cluster refuses all operations"
        print_problem(f"{text} until it returns, or for good if it has no data_dir")


_HEADINGS: Final = ("node", "replicas", "after", "leaderships", "after", "to copy")


@app.command()
def replicas(
    number: Annotated[int, typer.Argument(metavar="NUMBER", help="Number of replicas per partition, 1 to 5.")],
    *,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Set the replication factor: the number of replicas of each partition.

    It replaces the setting with which the cluster was bootstrapped. `gimmal status` shows the progress.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415 - see gimmal.cli
    from gimmal.cluster.meta.partition_commands import REPLICATION_FACTOR_MAX, SET_REPLICATION_FACTOR  # noqa: PLC0415 - see gimmal.cli

    if not 1 <= number <= REPLICATION_FACTOR_MAX:
        raise InvalidArgument(f"a partition can have 1 to {REPLICATION_FACTOR_MAX} replicas, not {number}")
    reply = send_command(seeds, (SET_REPLICATION_FACTOR, number), timeout)
    is_done, text = reply.outcome == Outcome.DONE, reply.text
    if is_done:
        nodes = sum(node.weight > 0 for node in fetch_cluster(seeds, timeout).nodes)
        text = f"the replication factor is {number}"
        text += f", but there are {nodes} nodes for replicas: add {number - nodes}" if nodes < number else ""
    return print_result(text, is_done=is_done, as_json=as_json, replicas=number, accepted=is_done)


@app.command()
def rebalance(
    *,
    plan: Annotated[bool, typer.Option("--plan", help="Show what will move, and change nothing.")] = False,
    pause: Annotated[bool, typer.Option("--pause", help="Move no replicas.")] = False,
    repairs_only: Annotated[
        bool, typer.Option("--repairs-only", help="Move replicas only to replace missing ones.")
    ] = False,
    resume: Annotated[bool, typer.Option("--resume", help="Move replicas whenever nodes change.")] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Show, pause or resume the movement of replicas between nodes.

    Choose exactly one option. Moves that have already begun are always completed. Note that --pause also stops repairs:
    if a node is lost, its replicas are not replaced.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415
    from gimmal.cluster.meta.partition_commands import SET_REBALANCING  # noqa: PLC0415

    if [plan, pause, repairs_only, resume].count(True) != 1:
        raise InvalidArgument("choose one of --plan, --pause, --repairs-only and --resume")
    if plan:
        report = fetch_report(seeds, timeout)
        return _show_plan(report, as_json=as_json)
    mode, text = (
        (REBALANCE_NONE, "rebalancing is paused: no replica moves")
        if pause
        else (REBALANCE_REPAIRS, "only missing replicas are replaced")
        if repairs_only
        else (REBALANCE_ALL, "rebalancing is active")
    )
    reply = send_command(seeds, (SET_REBALANCING, mode), timeout)
    is_done = reply.outcome == Outcome.DONE
    return print_result(text if is_done else reply.text, is_done=is_done, as_json=as_json, mode=mode, accepted=is_done)


def _show_plan(report: ClusterReport, *, as_json: bool) -> int:
    """Print for each node what it has now, and what it will have when the cluster is balanced."""
    from gimmal.admin.balance import planned  # noqa: PLC0415

    if report.cluster is None:
        raise NoRoute("the nodes have not formed a cluster yet: gimmal status shows what they wait for")
    if report.outage:
        raise NoRoute(report.outage)
    room = {node.name: int(node.status["replicas_max"]) for node in report.nodes if "replicas_max" in node.status}
    nodes, size = planned(report.cluster, room), replica_bytes(report)
    copied = sum(node.copied for node in nodes)
    if as_json:
        print_json({"copied": copied, "copied_bytes": copied * size, "nodes": [asdict(node) for node in nodes]})
        return DONE
    print_table([_HEADINGS, *(_row(node, size) for node in nodes)])
    transferred = sum(node.transferred for node in nodes)
    text = (
        f"{counted(copied, 'replica')} to copy, about {shown_bytes(copied * size)}" if copied else "no replica to copy"
    )
    print_text(f"{text}; {counted(transferred, 'leadership')} to transfer")
    return DONE


def _row(node: "NodePlan", size: int) -> tuple[str, ...]:
    numbers = (node.replicas, node.replicas_after, node.leaderships, node.leaderships_after)
    return node.name, *(f"{number:,}" for number in numbers), shown_bytes(node.copied * size) if node.copied else "-"
