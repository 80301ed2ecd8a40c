"""Reads the cluster table, sends commands to the meta group and prints the result, for the commands of operators."""

from typing import TYPE_CHECKING, Any, Final

from gimmal.cli.app import DONE, FAILED, print_json, print_problem, print_text
from gimmal.errors import WAY_OUT, NoRoute, OperationTimeout, with_way_out

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster
    from gimmal.wire.messages import AdminReply

TIMEOUT_S: Final = 5.0

_UNKNOWN: Final = (
    "the result is unknown: the command may still take effect, also when a lost majority returns. "
    "Check with gimmal status; it is safe to repeat the command"
)


def fetch_cluster(seeds: str, timeout: float) -> "Cluster":
    """Return the cluster by the newest table that a node has."""
    from gimmal.client.sync.client import connect  # noqa: PLC0415

    with connect(seeds, timeout=timeout) as client:
        return client.cluster()


def send_command(seeds: str, command: tuple[Any, ...], timeout: float) -> "AdminReply":
    """Send a command to one node after the other; return the decision of the meta group.

    Raises:
        NoRoute: no node is reachable and a member. The command has no effect.
        OperationTimeout: a node has the command, and the meta group has not decided in time.
    """
    from gimmal.client.admin.requests import send_admin_command  # noqa: PLC0415
    from gimmal.client.net.transport import check_timeout  # noqa: PLC0415
    from gimmal.client.options import parse_seeds  # noqa: PLC0415
    from gimmal.cluster.meta.commands import Outcome  # noqa: PLC0415

    check_timeout(timeout)
    problems, is_sent = [], False
    for address in parse_seeds(seeds):
        try:
            reply = send_admin_command(address, command, timeout)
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
        raise OperationTimeout(with_way_out(f"{text}; {_UNKNOWN}"), maybe_applied=True)
    raise NoRoute(with_way_out(text) if WAY_OUT in text else text)


def print_result(text: str, *, is_done: bool, as_json: bool, **fields: Any) -> int:
    """Print the result of a command, and return the exit status."""
    if as_json:
        print_json({**fields, "message": text})
    else:
        (print_text if is_done else print_problem)(text)
    return DONE if is_done else FAILED
