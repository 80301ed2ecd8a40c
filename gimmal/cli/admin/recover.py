"""`gimmal recover` and `gimmal unsafe-elect` make partitions available again that have no complete replica.

Both can lose confirmed writes, so both need an explicit decision. `recover` changes something only with
`--accept-loss`, and only partitions that have not changed since it compared their replicas. `unsafe-elect` needs the
name of the new leader. In a terminal, both also ask for confirmation.
"""

from typing import TYPE_CHECKING, Annotated, NamedTuple, TypeAlias

import typer

from gimmal.admin.amounts import counted
from gimmal.admin.discovery import fetch_cluster
from gimmal.admin.redundancy import partitions_on_failed_nodes, shown_numbers
from gimmal.admin.report import ClusterReport, fetch_for_decision
from gimmal.cli.admin.meta_group import TIMEOUT_S, print_result, send_command
from gimmal.cli.app import DEFAULT_SEEDS, DONE, FAILED, Json, Seeds, Timeout, app, print_json, print_problem, print_text
from gimmal.cli.confirmation import Yes, confirm, should_ask
from gimmal.cluster.table import FENCED
from gimmal.errors import NoRoute

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster, PartitionInfo


@app.command()
def recover(
    context: typer.Context,
    *,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Make the listed partitions available. Writes may be lost.")
    ] = False,
    yes: Yes = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """List partitions that have lost all complete replicas, or accept the loss.

    A partition is listed if the nodes with its in-sync replicas have restarted without data or were removed with
    `gimmal forget`, or if only some of them are back after a failure. With --accept-loss, each partition continues from
    the live replica that has the most writes, which may be empty. In a terminal, that needs your confirmation.

    Exits with status 0 if nothing is left to do: no partition waits for a failed node or for your decision, no replica
    has diverged, and no node is shut out.
    """
    report = fetch_for_decision(seeds, timeout)
    if report.outage:
        return print_result(report.outage, is_done=False, as_json=as_json, outage=report.outage)
    if report.cluster is None:
        raise NoRoute("the nodes have not formed a cluster yet: gimmal status shows what they wait for")
    if report.foreign:  # the command could reach the wrong one
        raise NoRoute(
            "nodes of several clusters have replied: gimmal status names them. Stop those of the wrong cluster"
        )
    ends = _fetch_ends(report, timeout)
    situations = _situations(report.cluster, ends)
    texts = [text for text in (report.divergence, report.shut_out) if text]
    texts += [situation.described(numbers) for situation, numbers in situations.items()]
    started = 0
    if accept_loss and ends:
        if should_ask(yes=yes):
            for text in texts:
                print_problem(text)
            effect = "This continues with the best live replicas. Writes that they lack are lost."
            affected = f"{len(ends)} of {counted(len(report.cluster.partitions), 'partition')} without a leader"
            confirm(context, report.cluster, effect, lambda _timeout: affected)
        started = _elect_best(ends, report.cluster.table_version, seeds, timeout)
        texts.append(f"{started} of {counted(len(ends), 'partition')} continued with the best live replica")
        texts += ["the others have no live node, or have changed: run gimmal recover again"] * (started < len(ends))
    elif ends:
        advice = "To continue with the live replicas that have the most writes: gimmal recover --accept-loss"
        if any(not situation.awaited for situation in situations):
            advice = f"If a node has started without its data directory, restart it with that. {advice}"
        texts.append(advice)
    waiting = partitions_on_failed_nodes(report.cluster, excluded=ends)
    texts = [*texts, *waiting] or ["no partition is lost"]
    status = DONE if started == len(ends) and not (waiting or report.divergence or report.shut_out) else FAILED
    if as_json:
        groups = [{"partitions": numbers, **situation._asdict()} for situation, numbers in situations.items()]
        fields = {"without_leader": groups, "started": started, "divergence": report.divergence}
        print_json({**fields, "shut_out": report.shut_out, "message": "; ".join(texts)})
    else:
        for text in texts:
            (print_text if status == DONE or not accept_loss else print_problem)(text)
    return status


@app.command("unsafe-elect")
def unsafe_elect(
    context: typer.Context,
    partition: Annotated[
        int, typer.Argument(metavar="PARTITION", min=0, help="Number of a partition without a leader.")
    ],
    node: Annotated[str, typer.Argument(metavar="NODE", help="Name of a node with a replica of it.")],
    *,
    yes: Yes = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Elect a leader with an incomplete replica.

    Use it for a partition without a leader whose in-sync replicas have failed permanently. Confirmed writes that are
    missing in the new leader's replica are lost, even if a complete replica returns later. In a terminal, the command
    first asks for confirmation. Exits with status 1 if the election is refused.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415 - see gimmal.cli
    from gimmal.cluster.meta.partition_commands import UNSAFE_ELECT  # noqa: PLC0415 - see gimmal.cli

    if should_ask(yes=yes):
        effect = f"This makes {node} the leader of partition {partition}. Writes that its replica lacks are lost."
        confirm(context, fetch_cluster(seeds, timeout), effect)
    reply = send_command(seeds, (UNSAFE_ELECT, partition, node), timeout)
    is_done = reply.outcome == Outcome.DONE
    return print_result(reply.text, is_done=is_done, as_json=as_json, partition=partition, node=node, elected=is_done)


_Ends: TypeAlias = dict[str, tuple[int, int]]
"""(epoch, sequence number) of the last entry of a partition's log, by the name of each live node that holds it."""


class _Situation(NamedTuple):
    """The nodes of a partition without a leader.

    - `awaited`: failed nodes that were in sync.
    - `intact`: live nodes that were in sync, and have restored all that they had acknowledged.
    - `alive`, `with_data`: the live nodes with a replica, and those whose replica is not empty.
    """

    awaited: tuple[str, ...]
    intact: tuple[str, ...]
    alive: tuple[str, ...]
    with_data: tuple[str, ...]

    def described(self, numbers: list[int]) -> str:
        """Return the line for the partitions in this situation."""
        reason = f"waiting for {' and '.join(self.awaited)}" if self.awaited else "no complete replica is left"
        if self.intact and not self.awaited:  # so they wait for a displaced replica, which the table does not name
            others = [name for name in self.alive if name not in self.intact]
            empty = " and ".join(name for name in others if name not in self.with_data)
            reason = "an in-sync node has started without its data" + (f" (empty: {empty})" if empty else "")
            outlook = f"the log on {' and '.join(self.intact)} looks complete, but too few replicas can confirm that"
        elif self.intact:
            verbs = "was in sync and has" if len(self.intact) == 1 else "were in sync and have"
            outlook = f"{' and '.join(self.intact)} {verbs} returned, so no loss is to be expected"
        elif self.with_data:
            outlook = f"the replicas on {' and '.join(self.with_data)} may lack the last writes"
        else:
            outlook = "all live replicas are empty" if self.alive else "no node with a replica is alive"
        return f"{counted(len(numbers), 'partition')} without a leader ({shown_numbers(numbers)}): {reason}; {outlook}"


def _needs_decision(partition: "PartitionInfo", given_up: set[str]) -> bool:
    """Return whether a partition has no leader, and no complete replica on a node that may only be unreachable."""
    return partition.leader is None and (bool(partition.returned) or given_up.issuperset(partition.eligible))


def _fetch_ends(report: ClusterReport, timeout: float) -> dict[int, _Ends]:
    """Return the ends of the live replicas of each partition that needs a decision.

    Raises:
        NoRoute: a node that the cluster counts as alive does not reply, or has another table. It may have the best one.
    """
    from gimmal.admin.requests import ask_log_ends  # noqa: PLC0415 - see gimmal.cli

    cluster = report.cluster
    assert cluster is not None, "only a cluster has partitions"
    given_up = {node.name for node in cluster.nodes if not node.weight}
    found: dict[int, _Ends] = {
        number: {} for number, partition in enumerate(cluster.partitions) if _needs_decision(partition, given_up)
    }
    for node in report.nodes:
        held = [number for number in found if node.name in cluster.partitions[number].holders]
        if not held or node.row is None or node.row.state == FENCED:
            continue
        reply = ask_log_ends(node.address, timeout)
        if (reply.cluster.hex(), reply.source) != (cluster.id, node.row.incarnation):
            raise NoRoute(f"cannot compare the replicas: {node.name} is starting or has restarted; retry")
        ends = {number: (epoch, last) for number, epoch, last in reply.ends}
        for number in held:
            found[number][node.name] = ends.get(number, (0, 0))
    return found


def _situations(cluster: "Cluster", ends: dict[int, _Ends]) -> dict[_Situation, list[int]]:
    """Return the numbers of the partitions in each situation."""
    found: dict[_Situation, list[int]] = {}
    for number, live in ends.items():
        partition = cluster.partitions[number]
        were_in_sync = {*partition.eligible, *(name for name, _ in partition.returned)}
        situation = _Situation(
            awaited=tuple(sorted(were_in_sync - live.keys())),
            intact=tuple(sorted(live.keys() & partition.intact)),
            alive=tuple(sorted(live)),
            with_data=tuple(sorted(name for name, (epoch, _) in live.items() if epoch)),
        )
        found.setdefault(situation, []).append(number)
    return found


def _elect_best(ends: dict[int, _Ends], version: int, seeds: str, timeout: float) -> int:
    """Elect in each partition a live replica with the greatest end; return how many have a leader now."""
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415 - see gimmal.cli
    from gimmal.cluster.meta.partition_commands import RECOVER, RECOVERED_MAX  # noqa: PLC0415 - see gimmal.cli

    choices = [
        (number, tuple(name for name, end in live.items() if end == max(live.values())))
        for number, live in ends.items()
        if live
    ]
    count = 0
    for first in range(0, len(choices), RECOVERED_MAX):
        reply = send_command(seeds, (RECOVER, version, tuple(choices[first : first + RECOVERED_MAX])), timeout)
        if reply.outcome != Outcome.DONE:
            print_problem(reply.text)
            break
        count += reply.value
    return count
