"""Shared steps of the admin subcommands: send a command to the meta group, and print its result."""

from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from gimmal.admin.discovery import check_cluster_id, nodes_behind
from gimmal.cli.app import DONE, FAILED, print_json, print_problem, print_text
from gimmal.errors import GimmalError, NoRoute, OperationTimeout

if TYPE_CHECKING:
    from gimmal.wire.messages import AdminReply

TIMEOUT_S: Final = 5.0
_SEED_TIMEOUT_S: Final = 0.5
_UNKNOWN: Final = (
    "the result is unknown: the command may still take effect, also when a lost majority returns. "
    "Check with gimmal status; it is safe to repeat the command"
)


def send_command(seeds: str, command: tuple[Any, ...], timeout: float) -> "AdminReply":
    """Send a command to one node after the other; return the decision of the meta group.

    Raises:
        NoRoute: no node is reachable and a member, the seeds belong to several clusters, or they lead to another
            cluster than the URL names. The command has no effect.
        OperationTimeout: a node has the command, and the meta group has not decided in time.
    """
    from gimmal.admin.requests import send_admin_command  # noqa: PLC0415
    from gimmal.client.options import cluster_id_of, parse_seeds  # noqa: PLC0415
    from gimmal.cluster.meta.command_table import Outcome  # noqa: PLC0415

    addresses, cluster_id = parse_seeds(seeds), cluster_id_of(seeds)
    if not cluster_id:
        _check_one_cluster(addresses, min(timeout, _SEED_TIMEOUT_S))
    problems, is_sent = [], False
    for address in chain(addresses, nodes_behind(addresses, timeout, is_checked=True)):
        try:
            cluster = _named_cluster_at(address, cluster_id, timeout) if cluster_id else b""
            reply = send_admin_command(address, command, timeout, cluster=cluster)
        except (NoRoute, OperationTimeout) as error:
            problems.append(str(error))
            is_sent = is_sent or isinstance(error, OperationTimeout)
            continue
        if reply.outcome not in (Outcome.NOT_LEADER, Outcome.UNDECIDED):
            return reply
        problems.append(f"{address}: {reply.text}")
        if reply.outcome == Outcome.UNDECIDED:
            is_sent = True
            break
    text = "; ".join(problems)
    if is_sent:
        raise OperationTimeout(f"{text}; {_UNKNOWN}", maybe_applied=True)
    raise NoRoute(text)


def _named_cluster_at(address: str, cluster_id: str, timeout: float) -> bytes:
    """Return the whole id of the cluster at an address. Raises NoRoute unless that is the cluster of `cluster_id`."""
    from gimmal.admin.requests import ask_status  # noqa: PLC0415

    node_status = ask_status(address, timeout)
    check_cluster_id(cluster_id, {address: node_status})
    if not node_status.get("cluster"):
        raise NoRoute(f"{address} belongs to no cluster yet")
    return bytes.fromhex(str(node_status["cluster"]))


def _check_one_cluster(seeds: tuple[str, ...], timeout: float) -> None:
    """Raise NoRoute if the seeds that reply name several clusters: a command would go to that of the first."""
    from gimmal.admin.requests import ask_status  # noqa: PLC0415

    cluster_by_seed = {}
    for seed in seeds if len(seeds) > 1 else ():
        with suppress(GimmalError):
            if cluster := ask_status(seed, timeout).get("cluster"):
                cluster_by_seed[seed] = cluster
    if len(set(cluster_by_seed.values())) > 1:
        clusters = ", ".join(f"{seed} to {cluster}" for seed, cluster in cluster_by_seed.items())
        raise NoRoute(f"the seeds belong to different clusters: {clusters}. Correct the seeds: see gimmal status")


def print_result(text: str, *, is_done: bool, as_json: bool, **fields: Any) -> int:
    """Print the result of a command, and return the exit status."""
    if as_json:
        print_json({**fields, "message": text})
    else:
        (print_text if is_done else print_problem)(text)
    return DONE if is_done else FAILED
