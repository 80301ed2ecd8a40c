"""Tells systemd the state of a node, and when its start is complete.

`systemctl restart` returns when the start is complete, and a script then stops the next node. So the start lasts until
that is safe. But the same script may start a whole cluster, whose first node would wait for the others forever. So the
start also ends when the node has done its part, and has waited `PATIENCE_S` for other nodes.

A node that loads or catches up extends the timeout of its start. One that its cluster does not admit runs into it. So
does one whose peers run, but refuse its key or do not reply to it: they are not missing, its settings are wrong.
"""

import asyncio
import logging
import math
from typing import Final

from gimmal.admin.readiness import is_serving, why_not_in_sync, why_not_ready
from gimmal.node.clocks import read_clocks
from gimmal.node.core import NodeCore
from gimmal.system.posix import signal
from gimmal.system.systemd import notify
from gimmal.types import NodeStatus

logger = logging.getLogger("gimmal.node")

PATIENCE_S: Final = 10.0
"""Long enough for a restarted node to find a cluster that runs, even during an election."""

_EXTENSION_US: Final = 90_000_000
_STARTING_EVERY_S: Final = 0.25
_RUNNING_EVERY_S: Final = 5.0


class Startup:
    """Decides from the statuses of a node what systemd is told. It does no I/O."""

    def __init__(self) -> None:
        self.is_complete = False
        self._waits_since_s = math.inf

    def notification(self, status: NodeStatus, now_s: float) -> str:
        """Return the whole state, so that each notification makes up for a lost one."""
        problem = why_not_in_sync(status)
        self._waits_since_s = min(self._waits_since_s, now_s) if _has_done_its_part(status) else math.inf
        self.is_complete |= not problem or now_s >= self._waits_since_s + PATIENCE_S
        text = str(_link_problem(status) or status["why"] or problem or "serving, in sync")
        lines = [f"STATUS={' '.join(text.split())}"]
        if self.is_complete:
            lines.append("READY=1")
        elif status["state"] == "loading" or is_serving(status):
            lines.append(f"EXTEND_TIMEOUT_USEC={_EXTENSION_US}")
        return "\n".join(lines)


def _has_done_its_part(status: NodeStatus) -> bool:
    """Return whether a node can get no further by itself: other nodes are missing, or it is kept out as slow."""
    if is_serving(status):
        return not why_not_ready(status) or bool(status["slow"])
    return status["state"] != "loading" and not status["has_meta_leader"] and not _link_problem(status)


def _link_problem(status: NodeStatus) -> str:
    """Return what cuts a node off. While it serves, the fault is that of the other side."""
    return "" if is_serving(status) or status["state"] == "loading" else str(status.get("link_problem", ""))


async def report_to_systemd(address: str, core: NodeCore) -> None:
    """Send notifications for as long as the node runs."""
    # A service has no terminal that could hang up. Whoever sends it SIGHUP expects a reload.
    ignored = "SIGHUP ignored: a node reloads its key file and access file by itself. Restart it for other settings"
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, logger.warning, ignored)
    startup = Startup()
    while True:
        now, was_complete = read_clocks(), startup.is_complete
        status = core.status(now)
        notify(address, startup.notification(status, now.seconds))
        if startup.is_complete and not was_complete and (problem := why_not_in_sync(status)):
            logger.warning("start reported to systemd, but stop no other node yet: %s", status["why"] or problem)
        await asyncio.sleep(_RUNNING_EVERY_S if startup.is_complete else _STARTING_EVERY_S)
