"""`gimmal features`: shows the feature level of a cluster, and enables the next one after an upgrade."""

import time
from typing import TYPE_CHECKING, Annotated, Final

import typer

from gimmal.admin.discovery import fetch_cluster
from gimmal.admin.report import fetch_report
from gimmal.cli.admin.meta_group import TIMEOUT_S, print_result, send_command
from gimmal.cli.app import DEFAULT_SEEDS, Json, Seeds, Timeout, app

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster

_POLL_S: Final = 0.05


@app.command()
def features(
    *,
    enable: Annotated[
        int | None,
        typer.Option(min=1, max=2**31, metavar="LEVEL", help="Enable this feature level. This cannot be undone."),
    ] = None,
    seeds: Seeds = DEFAULT_SEEDS,
    timeout: Timeout = TIMEOUT_S,
    as_json: Json = False,
) -> int:
    """Show the feature level of the cluster, or enable the commands of a new release.

    After an upgrade, the cluster refuses the new commands until you enable their level. Until then, each node can go
    back to the earlier release. Exit status 1: refused, for example because a node does not support the level.
    """
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415 - see gimmal.cli
    from gimmal.cluster.meta.commands import ENABLE_LEVEL  # noqa: PLC0415 - see gimmal.cli

    if enable is None:
        cluster = fetch_cluster(seeds, timeout)
        supported = {node.name: node.max_feature_level for node in cluster.nodes}
        text = f"feature level {cluster.feature_level} is enabled; {next_step(cluster) or 'no node supports more'}"
        return print_result(
            text, is_done=True, as_json=as_json, feature_level=cluster.feature_level, max_feature_levels=supported
        )
    reply = send_command(seeds, (ENABLE_LEVEL, enable), timeout)
    is_done, text = reply.outcome == Outcome.DONE, reply.text
    if is_done:
        text = f"feature level {enable} is enabled"
        if behind := _wait_for_nodes(enable, seeds, timeout):
            text += f". {', '.join(behind)} will accept its commands after the next contact with the other nodes"
    return print_result(text, is_done=is_done, as_json=as_json, feature_level=enable, accepted=is_done)


def next_step(cluster: "Cluster") -> str:
    """Return what an upgrade still needs; empty if no node supports a higher level than the enabled one."""
    highest = max(node.max_feature_level for node in cluster.nodes)
    if highest <= cluster.feature_level:
        return ""
    if earlier := [node.name for node in cluster.nodes if node.max_feature_level < highest]:
        return f"level {highest} needs an upgrade of {', '.join(earlier)}"
    return f"all nodes support level {highest}: run gimmal features --enable {highest}"


def _wait_for_nodes(level: int, seeds: str, timeout: float) -> list[str]:
    """Wait until the nodes know of a level, so that a script can use it next. Return those that reply and do not."""
    give_up_at = time.monotonic() + timeout
    while True:
        nodes = fetch_report(seeds, timeout).nodes
        behind = [node.name for node in nodes if int(node.status.get("feature_level", level)) < level]
        if not behind or time.monotonic() >= give_up_at:
            return behind
        time.sleep(_POLL_S)
