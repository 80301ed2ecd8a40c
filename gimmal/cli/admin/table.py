"""Renders the report of `gimmal status` as a table, once or live.

Only this module of the command needs rich, which is slow to import.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from gimmal.admin.amounts import counted, shown_bytes
from gimmal.admin.process_memory import process_sizes
from gimmal.admin.redundancy import notes
from gimmal.admin.report import ClusterReport, NodeReport
from gimmal.cli.admin.features import next_step
from gimmal.errors import GimmalError
from gimmal.security.escaping import escaped

_PIPE_WIDTH: Final = 200
_LEFT_ALIGNED: Final = ("node", "client address", "state", "meta group")
_DISK_FREE: Final = "disk free"
_COLUMNS_MIN: Final = 3
_COLUMN_GAP: Final = 2


def console() -> Console:
    """Return a console for standard output. If that is no terminal, lines have up to 200 columns instead of 80."""
    make = partial(Console, highlight=False, markup=False, emoji=False, soft_wrap=True)
    found = make()
    return found if found.is_terminal else make(width=_PIPE_WIDTH)


def follow(reports: Iterable[ClusterReport | GimmalError], *, wide: bool) -> None:
    """Print each report. On a terminal, it replaces the previous one."""
    output = console()
    if not output.is_terminal:
        for report in reports:
            output.print(_report_or_error(report, output.width, wide=wide))
        return
    with Live(console=output, auto_refresh=False) as live:
        for report in reports:
            live.update(_report_or_error(report, output.width, wide=wide), refresh=True)


def _report_or_error(report: ClusterReport | GimmalError, width: int, *, wide: bool) -> RenderableType:
    if isinstance(report, GimmalError):
        return Text(escaped(f"{type(report).__name__}: {report}"))
    return rendered(report, width, wide=wide)


def rendered(report: ClusterReport, width: int, *, wide: bool) -> RenderableType:
    """Return a report as text: an outage, a line for each node, what they wait for, the cluster, and what it lacks.

    With `wide`, it has all details. Without, the last columns are left out if the table is wider than `width`.
    """
    rows = [_essentials(node) | (_details(node) if wide else {}) for node in report.nodes]
    columns = [(heading, [escaped(row[heading]) for row in rows]) for heading in rows[0]]
    if all(node.status.get("disk_bytes") is None for node in report.nodes):
        columns = [(heading, cells) for heading, cells in columns if heading != _DISK_FREE]
    widths = [max(map(len, [heading, *cells])) + _COLUMN_GAP for heading, cells in columns]
    while not wide and len(columns) > _COLUMNS_MIN and sum(widths[: len(columns)]) - _COLUMN_GAP > width:
        del columns[-1]
    heading, *lines = _aligned(columns)
    reasons = [f"{node.name}: {node.reason}" for node in report.nodes if node.reason and node.state != "serving"]
    disks = [text for node in report.nodes for text in _disk(node, wide=wide)]
    below = [
        *reasons,
        *report.clock_faults,
        *(text for node in report.nodes for text in _memory(node, wide=wide)),
        *process_sizes(report, of_all=wide),
        *disks,
        *_transactions(report),
        *_summary(report, wide=wide).splitlines(),
        *notes(report),
    ]
    above = [Text(report.outage)] if report.outage else []
    return Group(*above, Text(heading, style="bold"), *map(Text, lines), *(Text(escaped(text)) for text in below))


def _aligned(columns: list[tuple[str, list[str]]]) -> list[str]:
    """Return the lines of a table. A table of rich would cut the cells of `--wide` to fit the terminal."""
    padded = []
    for heading, cells in columns:
        width, pad = max(map(len, [heading, *cells])), str.ljust if heading in _LEFT_ALIGNED else str.rjust
        padded.append([pad(cell, width) for cell in (heading, *cells)])
    return [(" " * _COLUMN_GAP).join(cells).rstrip() for cells in zip(*padded, strict=True)]


def _transactions(report: ClusterReport) -> list[str]:
    """Return a line about the transactions that hold locks, if there are any. Each counts once for each partition."""
    count = sum(int(node.status.get("transactions_prepared", 0)) for node in report.nodes)
    oldest_s = max(int(node.status.get("transactions_oldest_s", 0)) for node in report.nodes)
    return [f"prepared transactions: {count:,}, the oldest for {oldest_s} s"] if count else []


def _memory(node: NodeReport, *, wide: bool) -> list[str]:
    """Return a line that divides the memory of a node with a limit, if the node has replied."""
    fields = node.as_fields()
    is_limited = fields["max_memory_bytes"] or node.status.get("max_entries")
    if fields["cache_bytes"] is None or not (wide or is_limited):
        return []
    text = (
        f"{node.name}: {shown_bytes(fields['cache_bytes'])} of cache, {shown_bytes(fields['kept_key_bytes'])} of kept "
        f"keys, {shown_bytes(fields['queue_bytes'])} in queues"
    )
    return [text + (f"; kept data takes {fields['kept_percent']} % of the limit" if is_limited else "")]


def _disk(node: NodeReport, *, wide: bool) -> list[str]:
    """Return the lines about the disk of a node that stores its data."""
    fields = node.as_fields()
    if fields["disk_bytes"] is None:
        return []
    typical_ms, max_ms = fields["disk_write_us"] / 1_000, fields["disk_write_us_max"] / 1_000
    text = (
        f"{node.name}: {shown_bytes(fields['disk_bytes'])} on disk, {shown_bytes(fields['disk_free_bytes'])} free, "
        f"fsync {fields['fsync']}, writes take {typical_ms:.1f} ms, at most {max_ms:.1f} ms"
    )
    return ([text] if wide else []) + ([f"{node.name}: {node.disk_refusal}"] if node.disk_refusal else [])


def _essentials(node: NodeReport) -> dict[str, str]:
    """Return the cells that tell whether a node works and has room, by the headings of their columns."""
    fields = node.as_fields()
    addresses = [network.client for network in node.row.addresses.values()] if node.row else []
    return {
        "node": node.name,
        "client address": ", ".join(dict.fromkeys(addresses)) if node.address in addresses else node.address,
        "state": node.state,
        "leads": _shown(fields["partitions_led"]),
        "in sync": f"{fields['partitions_in_sync']}/{fields['partitions_held']}",
        "keys": _shown(fields["entries"]),
        "memory": _shown_size(fields["memory_bytes"]),
        _DISK_FREE: _shown_size(fields["disk_free_bytes"]),
    }


def _details(node: NodeReport) -> dict[str, str]:
    """Return the further cells of `--wide`."""
    fields = node.as_fields()
    return {
        "operations": _shown(fields["operations"]),
        "connections": _shown(fields["connections"]),
        "latency": f"{fields['latency_us'] / 1000:.1f} ms" if fields["latency_us"] else "-",
        "CPU wait": "-" if fields["cpu_wait_percent"] is None else f"{fields['cpu_wait_percent']} %",
        "meta group": node.role,
        "incarnation": _shown(fields["incarnation"]),
        "table": _shown(fields["table_version"]),
        "version": str(fields["version"] or "-"),
        "protocol": str(fields["protocol"] or "-"),
    }


def _summary(report: ClusterReport, *, wide: bool) -> str:
    cluster = report.cluster
    if cluster is None:
        return "no cluster table" if report.outage else "no cluster yet"
    partitions = cluster.partitions
    text = f"cluster {cluster.id}" + (f", table version {cluster.table_version}" if wide else "")
    text += f", {counted(len(report.nodes), 'node')}, {counted(len(partitions), 'partition')}"
    leaderless = sum(partition.leader is None for partition in partitions)
    lost = sum(partition.is_lost for partition in partitions)
    text += f", {leaderless} without a leader" if leaderless else ""
    incomplete = sum(partition.has_lost_writes for partition in partitions)
    text += f", {incomplete} with lost writes" if incomplete else ""
    text += f", {lost} lost: run gimmal recover" if lost else ""
    step = next_step(cluster)
    return text + (f"\nfeature level {cluster.feature_level} is enabled; {step}" if step else "")


def _shown(number: int | None) -> str:
    return "-" if number is None else f"{number:,}"


def _shown_size(size_bytes: int | None) -> str:
    return "-" if size_bytes is None else shown_bytes(size_bytes)
