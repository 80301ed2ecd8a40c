"""What `gimmal status` and `gimmal doctor` say about the memory of the nodes' processes.

A process can be much larger than the data that `max_memory` counts, and the system kills it by its own limit. On
some systems, nodes do not report their size. There is no line about these nodes.
"""

from typing import Final

from gimmal.admin.amounts import shown_bytes
from gimmal.admin.report import ClusterReport, NodeReport
from gimmal.system.memory import PROCESS_FACTOR, LimitKind

_NEAR_LIMIT_PERCENT: Final = 80  # as in the alert GimmalProcessNearMemoryLimit

_LIMIT_BY_KIND: Final[dict[str, str]] = {
    LimitKind.MACHINE: "of its machine",
    LimitKind.CONTAINER: "of its container",
    LimitKind.ASSUMED: "that it needs for its max_memory",
}


def process_sizes(report: ClusterReport, *, of_all: bool = False) -> list[str]:
    """Return a line about the process of each node that has a `max_memory`, or of all nodes."""
    return [
        f"{node.name}: the process takes {_size(node)}"
        for node in report.nodes
        if "resident_bytes" in node.status and (of_all or node.status.get("max_memory_bytes"))
    ]


def processes_near_limit(report: ClusterReport) -> list[str]:
    """Return a warning for each node whose process is close to its limit, with the way out."""
    return [
        f"{node.name} is close to the memory limit of its process: it takes {_size(node)}. {_advice(node)}. "
        "See docs/how-to/memory.md#watch-the-process"
        for node in report.nodes
        if _percent(node) >= _NEAR_LIMIT_PERCENT
    ]


def _percent(node: NodeReport) -> int:
    """Return how much of its limit a process takes; 0 if that is unknown."""
    limit_bytes = int(node.status.get("process_limit_bytes", 0))
    return 100 * int(node.status.get("resident_bytes", 0)) // limit_bytes if limit_bytes else 0


def _size(node: NodeReport) -> str:
    size = shown_bytes(int(node.status["resident_bytes"]))
    if not (limit_bytes := int(node.status.get("process_limit_bytes", 0))):
        return size
    limit = _LIMIT_BY_KIND.get(str(node.status.get("process_limit_kind")), "that it may use")
    return f"{size}, {_percent(node)} % of the {shown_bytes(limit_bytes)} {limit}"


def _advice(node: NodeReport) -> str:
    """Return what can happen, and what to do. A restart frees the memory that the data no longer needs."""
    limit_bytes, max_memory_bytes = int(node.status["process_limit_bytes"]), int(node.status.get("max_memory_bytes", 0))
    is_assumed = node.status.get("process_limit_kind") == LimitKind.ASSUMED
    harm = "Backups can fail" if is_assumed else "Backups can fail, and the system may kill it"
    fitting = f"{limit_bytes // PROCESS_FACTOR // 2**20}mb"
    if not max_memory_bytes:
        return f"{harm}. Set max_memory to {fitting}, or give the node more memory"
    if PROCESS_FACTOR * max_memory_bytes > limit_bytes:
        needed = shown_bytes(PROCESS_FACTOR * max_memory_bytes)
        return f"{harm}. Give it {needed} or lower max_memory to {fitting}, and restart the nodes one at a time"
    return f"{harm}. Restart the nodes one at a time, which frees unused memory"
