"""Shared steps of the admin subcommands: fetch the cluster table, send a command to the meta group, print results."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from gimmal.cli.app import DONE, FAILED, connected, print_json, print_problem, print_text
from gimmal.errors import GimmalError, NoRoute, OperationTimeout
from gimmal.types import NodeStatus

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster, NodeInfo
    from gimmal.wire.messages import AdminReply

TIMEOUT_S: Final = 5.0
_SEED_TIMEOUT_S: Final = 0.5

_SEARCH_TIMEOUT_S: Final = 3.0
_UNKNOWN: Final = (
    "the result is unknown: the command may still take effect, also when a lost majority returns. "
    "Check with gimmal status; it is safe to repeat the command"
)


def fetch_cluster(seeds: str, timeout: float) -> "Cluster":
    """Return the cluster by the newest table that a node has."""
    with connected(seeds, timeout) as client:
        return client.cluster()


def nodes_behind(seeds: tuple[str, ...], timeout: float, *, is_checked: bool = False) -> Iterator[str]:
    """Yield the other addresses in the cluster table, if a client gets one from the seeds.

    A request reaches one process behind a seed, which may hang or have no cluster. A client tries the others too.
    With `is_checked`, only the addresses that lead to their node count, because any other would serve a command too.
    """
    from gimmal.admin.requests import ask_status_of  # noqa: PLC0415 - see gimmal.cli

    try:
        cluster = fetch_cluster(",".join(seeds), min(timeout, _SEARCH_TIMEOUT_S))
    except GimmalError:
        return
    for node in cluster.nodes:
        if node.state == "alive" and node.address not in seeds:
            with suppress(GimmalError):
                if is_checked:
                    ask_status_of(node.name, cluster.id, node.address, timeout)
                yield node.address


def advertised_address(row: "NodeInfo", seeds: tuple[str, ...], cluster: "Cluster") -> str:
    """Return the client address that a node advertises in the network of the seeds."""
    for other in cluster.nodes:
        for network, addresses in other.addresses.items():
            if addresses.is_seed(seeds) and network in row.addresses:
                return row.addresses[network].client
    return next(iter(row.addresses.values())).client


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


def check_cluster_id(cluster_id: str, status_by_address: Mapping[str, NodeStatus]) -> None:
    """Raise NoRoute if one of these nodes belongs to another cluster than that of `cluster_id`."""
    from gimmal.client.core.cluster_id import admits, describe_wrong_cluster  # noqa: PLC0415

    clusters = {address: str(one["cluster"]) for address, one in status_by_address.items() if one.get("cluster")}
    if others := {address: cluster for address, cluster in clusters.items() if not admits(cluster_id, cluster)}:
        raise NoRoute(describe_wrong_cluster(cluster_id, others))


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
