"""Asks before a command destroys data, and says which data that is, and in which cluster.

A command asks if it can destroy data that its arguments do not name item by item. For example, `del --prefix user:`
asks, and `del user:7` does not. Such a command has the option `Yes`, and calls `confirm` if `should_ask` is true:

    This deletes all keys that start with 'user:'.
      cluster: 5d0c... (n1, n2, n3) at db1:7700
      now:     1,024 keys with the prefix 'user:'
    Continue? [y/N]

Scripts are never asked, and make no requests for the counts.
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from gimmal.cli.app import print_problem
from gimmal.errors import GimmalError, OperationTimeout
from gimmal.system.files import is_terminal

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster
    from gimmal.client.sync.client import Client

_COUNTING_S: Final = 3.0
"""The time for all counts of a command. They only help the user, who may be in a hurry to repair the cluster."""

_NODES_SHOWN_MAX: Final = 5

Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation in a terminal.")]

Count: TypeAlias = Callable[[float], str]
"""Counts data within a timeout, and returns a text such as "3 dead letters"."""


class NotConfirmed(GimmalError):
    """The user has not agreed to a command that destroys data."""


def should_ask(*, yes: bool) -> bool:
    """Return whether a user can see a question and answer it, and has not answered in advance with `--yes`."""
    return not yes and is_terminal(sys.stdin) and is_terminal(sys.stderr)


def cluster_of(client: "Client") -> "Cluster":
    """Return the cluster of a connected client. Unlike `Client.cluster`, this needs no reply from a node."""
    from gimmal.client.cluster_info import cluster_info  # noqa: PLC0415 - see gimmal.cli
    from gimmal.client.low_level import LowLevelClient  # noqa: PLC0415

    return cluster_info(LowLevelClient(client).core)


def confirm(context: typer.Context, cluster: "Cluster", effect: str, *counts: Count) -> None:
    """Show the effect of a command, its cluster and the counts on standard error, and wait for the user's answer.

    Raises:
        NotConfirmed: the answer is neither "y" nor "yes".
    """
    print_problem(effect)
    print_problem(f"  cluster: {_described(cluster, context)}")
    for text in _counted(counts):
        print_problem(f"  now:     {text}")
    sys.stderr.write("Continue? [y/N] ")
    sys.stderr.flush()
    answer = sys.stdin.buffer.readline()
    if not answer.endswith(b"\n"):  # Ctrl-D has left the cursor behind the question
        print_problem("")
    if answer.strip().lower() not in (b"y", b"yes"):
        raise NotConfirmed("nothing was changed")


def _described(cluster: "Cluster", context: typer.Context) -> str:
    from gimmal.client.options import parse_seeds  # noqa: PLC0415 - see gimmal.cli

    if store_url := context.meta.get("store_url"):
        return f"{cluster.id}, the local store {store_url}"
    names = [node.name for node in cluster.nodes]
    shown = ", ".join(names[:_NODES_SHOWN_MAX])
    more = f" and {len(names) - _NODES_SHOWN_MAX} more" if len(names) > _NODES_SHOWN_MAX else ""
    return f"{cluster.id} ({shown}{more}) at {','.join(parse_seeds(context.params['seeds']))}"


def _counted(counts: Sequence[Count]) -> Iterator[str]:
    """Yield the text of each count, or why it is missing."""
    too_slow = f"unknown, because counting takes more than {_COUNTING_S:g} s"
    give_up_at = time.monotonic() + _COUNTING_S
    for count in counts:
        if (left_s := give_up_at - time.monotonic()) <= 0:
            yield too_slow
            return
        try:
            yield count(left_s)
        except OperationTimeout:
            yield too_slow
            return
        except GimmalError as error:
            yield f"unknown, because counting has failed: {error}"
