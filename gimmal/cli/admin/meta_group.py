"""Reads the cluster table, sends commands to the meta group and prints the result, for the commands of operators."""

from typing import TYPE_CHECKING, Any, Final

from gimmal.cli.app import DONE, FAILED, print_json, print_problem, print_text
from gimmal.errors import NoRoute

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster
    from gimmal.wire.messages import AdminReply

TIMEOUT_S: Final = 5.0


def fetch_cluster(seeds: str, timeout: float) -> "Cluster":
    """Return the cluster by the newest table that a node has."""
    from gimmal.client.sync.client import connect  # noqa: PLC0415

    with connect(seeds, timeout=timeout) as client:
        return client.cluster()


def send_command(seeds: str, command: tuple[Any, ...], timeout: float) -> "AdminReply":
    """Send a command to one node after the other; return the first reply of a cluster member.

    Raises:
        NoRoute: no node is reachable and a member.
    """
    from gimmal.client.admin.requests import send_admin_command  # noqa: PLC0415
    from gimmal.client.net.transport import check_timeout  # noqa: PLC0415
    from gimmal.client.options import parse_seeds  # noqa: PLC0415
    from gimmal.cluster.meta.commands import Outcome  # noqa: PLC0415

    check_timeout(timeout)
    problems = []
    for address in parse_seeds(seeds):
        try:
            reply = send_admin_command(address, command, timeout)
        except NoRoute as error:
            problems.append(str(error))
        else:
            if reply.outcome != Outcome.NOT_LEADER:
                return reply
            problems.append(f"{address}: {reply.text}")
    raise NoRoute("; ".join(problems))


def print_result(text: str, *, is_done: bool, as_json: bool, **fields: Any) -> int:
    """Print the result of a command, and return the exit status."""
    if as_json:
        print_json({**fields, "message": text})
    else:
        (print_text if is_done else print_problem)(text)
    return DONE if is_done else FAILED
