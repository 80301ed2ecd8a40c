"""What `gimmal status` and `gimmal doctor` say about disks that are too small for the data of their nodes."""

from typing import Final

from gimmal.admin.amounts import shown_bytes
from gimmal.admin.report import ClusterReport

_DISK_FACTOR: Final = 4
"""The space that a node should have, as a multiple of its data: the log, its old entries, a copy, and the reserve."""


def small_disks(report: ClusterReport) -> list[str]:
    """Return a warning for each node whose disk is too small for its `max_memory`, or for the data that it has."""
    found = []
    for node in report.nodes:
        if "disk_free_bytes" not in node.status or node.status.get("missing_files"):
            continue
        space_bytes = int(node.status["disk_free_bytes"]) + int(node.status["disk_bytes"])
        limit_bytes, data_bytes = (int(node.status.get(name, 0)) for name in ("max_memory_bytes", "memory_bytes"))
        size_bytes, what = max((limit_bytes, "max_memory"), (data_bytes, "data"))
        if space_bytes < _DISK_FACTOR * size_bytes:
            found.append(
                f"the disk of {node.name} is too small: the node can use {shown_bytes(space_bytes)}, and needs "
                f"{shown_bytes(_DISK_FACTOR * size_bytes)} for its {what} of {shown_bytes(size_bytes)}. Writes may be "
                "slowed or refused. See docs/how-to/deployment.md#choose-the-disks"
            )
    return found
