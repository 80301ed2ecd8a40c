"""`gimmal recover` and `gimmal unsafe-elect` make partitions available again that have no complete replica.

Both can lose acknowledged writes, so both need an explicit decision. `recover` changes something only with
`--accept-loss`, and only partitions that were lost or abandoned in the table that it read. `unsafe-elect` needs the
name of the new leader.
"""

from typing import TYPE_CHECKING, Annotated

import typer

from gimmal.cli.admin.meta_group import TIMEOUT_S, fetch_cluster, print_result, send_command
from gimmal.cli.admin.report import fetch_outage
from gimmal.cli.app import (
    DEFAULT_SEEDS,
    DONE,
    FAILED,
    Json,
    Seeds,
    Timeout,
    app,
    print_json,
    print_problem,
    print_text,
)

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster


@app.command()
def recover(
    *,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Make the listed partitions available. Their data is lost.")
    ] = False,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """List partitions that have lost data, or accept the loss.

    A partition is lost when all its in-sync replicas have failed and restarted without data; --accept-loss resets it to
    empty. After a restart of all nodes, a partition waits until enough replicas are back; --accept-loss continues with
    the most complete one. A partition is abandoned when all nodes with a complete replica were given up with `gimmal
    forget`; --accept-loss elects the replica with the most writes. Exit status 0: there is no such partition.
    """
    from gimmal.cluster.meta.commands import RECOVER, Outcome  # noqa: PLC0415 - see gimmal.cli

    if outage := fetch_outage(seeds, timeout):
        return print_result(outage, is_done=False, as_json=as_json, outage=outage)
    cluster = fetch_cluster(seeds, timeout)
    lost = [number for number, partition in enumerate(cluster.partitions) if partition.is_lost]
    waiting = {number: row.returned for number, row in enumerate(cluster.partitions) if not row.leader and row.returned}
    abandoned = _abandoned(cluster)
    reset_count, texts = 0, _described(lost, waiting, abandoned)
    if accept_loss and (lost or waiting):
        reply = send_command(seeds, (RECOVER, cluster.table_version), timeout)
        reset_count, texts = reply.value if reply.outcome == Outcome.DONE else 0, [reply.text]
    if accept_loss and abandoned:
        elected, reason = _elect_most_complete(abandoned, cluster, seeds, timeout)
        text = f"{elected} of {len(abandoned)} abandoned partitions have a leader{reason}"
        texts = [*texts, text] if lost or waiting else [text]
        reset_count += elected
    status = DONE if reset_count == len(lost) + len(waiting) + len(abandoned) else FAILED
    if as_json:
        fields = {"lost": lost, "waiting": {str(number): dict(ends) for number, ends in waiting.items()}}
        print_json({**fields, "abandoned": abandoned, "started": reset_count, "message": "; ".join(texts)})
    else:
        for text in texts:
            (print_text if status == DONE or not accept_loss else print_problem)(text)
    return status


@app.command("unsafe-elect")
def unsafe_elect(
    partition: Annotated[
        int, typer.Argument(metavar="PARTITION", min=0, help="Number of a partition without a leader.")
    ],
    node: Annotated[str, typer.Argument(metavar="NODE", help="Name of a node with a replica of it.")],
    *,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Elect a leader with an incomplete replica.

    Use it for a partition without a leader whose in-sync replicas have failed permanently. Acknowledged writes that are
    missing in the new leader's replica are lost, even if a complete replica returns later. Exit status 1: refused.
    """
    from gimmal.cluster.meta.commands import UNSAFE_ELECT, Outcome  # noqa: PLC0415 - see gimmal.cli

    reply = send_command(seeds, (UNSAFE_ELECT, partition, node), timeout)
    is_done = reply.outcome == Outcome.DONE
    return print_result(reply.text, is_done=is_done, as_json=as_json, partition=partition, node=node, elected=is_done)


def _abandoned(cluster: "Cluster") -> list[int]:
    """Return the partitions without a leader whose complete replicas are all on nodes that were given up."""
    given_up = {node.name for node in cluster.nodes if not node.weight}
    return [
        number
        for number, partition in enumerate(cluster.partitions)
        if partition.leader is None
        and partition.eligible
        and not partition.returned
        and given_up.issuperset(partition.eligible)
    ]


def _elect_most_complete(partitions: list[int], cluster: "Cluster", seeds: str, timeout: float) -> tuple[int, str]:
    """Elect in each partition the live replica with the most committed entries; return the number, and a reason."""
    from gimmal.client.admin.requests import ask_digests  # noqa: PLC0415
    from gimmal.cluster.meta.commands import UNSAFE_ELECT, Outcome  # noqa: PLC0415
    from gimmal.cluster.table import FENCED  # noqa: PLC0415

    replicas_by_node = {
        node.name: ask_digests(next(iter(node.addresses.values())).client, timeout)
        for node in cluster.nodes
        if node.state != FENCED
    }
    count, reason = 0, ""
    for number in partitions:
        commits: dict[str, int] = {}
        for name in cluster.partitions[number].holders:
            if name in replicas_by_node:
                commits[name], _ = replicas_by_node[name].get(number, (0, b""))
        if not commits:
            reason = f"; partition {number}: none of its nodes is alive"
            continue
        reply = send_command(seeds, (UNSAFE_ELECT, number, max(commits, key=commits.__getitem__)), timeout)
        count += reply.outcome == Outcome.DONE
        reason = reason if reply.outcome == Outcome.DONE else f"; {reply.text}"
    return count, reason


def _described(lost: list[int], waiting: dict[int, tuple[tuple[str, int], ...]], abandoned: list[int]) -> list[str]:
    texts = []
    for number, ends in waiting.items():
        shown = ", ".join(f"{last} on {name}" for name, last in ends)
        texts.append(f"partition {number} waits for other replicas. Its last entries: {shown}")
    if waiting:
        texts.append(f"{len(waiting)} waiting. To continue with their last entries: gimmal recover --accept-loss")
    if lost:
        texts.append(f"{len(lost)} lost: {', '.join(map(str, lost))}. To reset to empty: gimmal recover --accept-loss")
    if abandoned:
        text = f"{len(abandoned)} abandoned: {', '.join(map(str, abandoned))}"
        texts.append(f"{text}. To continue with incomplete replicas: gimmal recover --accept-loss")
    return texts or ["no partition is lost"]
