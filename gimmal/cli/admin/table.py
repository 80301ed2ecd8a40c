"""Renders the report of `gimmal status` as a table, once or live.

Only this module of the command needs rich, which is slow to import.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from gimmal.cli.admin.redundancy import notes
from gimmal.cli.admin.report import ClusterReport, NodeReport
from gimmal.cli.app import shown_bytes
from gimmal.errors import GimmalError
from gimmal.security.escaping import escaped

_PIPE_WIDTH: Final = 200
_LEFT_ALIGNED: Final = ("node", "client address", "state", "role")
_COLUMNS_MIN: Final = 3
_COLUMN_GAP: Final = 2


def console() -> Console:
    """Return a console for standard output. If that is no terminal, lines have up to 200 columns instead of 80."""
    make = partial(Console, highlight=False, markup=False, emoji=False, soft_wrap=True)
    found = make()
    return found if found.is_terminal else make(width=_PIPE_WIDTH)


def follow(reports: Iterable[ClusterReport | GimmalError]) -> None:
    """Print each report. On a terminal, it replaces the previous one."""
    output = console()
    if not output.is_terminal:
        for report in reports:
            output.print(_report_or_error(report, output.width))
        return
    with Live(console=output, auto_refresh=False) as live:
        for report in reports:
            live.update(_report_or_error(report, output.width), refresh=True)


def _report_or_error(report: ClusterReport | GimmalError, width: int) -> RenderableType:
    if isinstance(report, GimmalError):
        return Text(escaped(f"{type(report).__name__}: {report}"))
    return rendered(report, width)


def rendered(report: ClusterReport, width: int) -> RenderableType:
    """Return a report as text: an outage, a line for each node, what they wait for, the cluster, and what it lacks.

    The last columns are left out if the table is wider than `width` characters.
    """
    rows = [{heading: escaped(cell) for heading, cell in _row(node).items()} for node in report.nodes]
    columns = [(heading, [row[heading] for row in rows]) for heading in rows[0]]
    widths = [max(map(len, [heading, *cells])) + _COLUMN_GAP for heading, cells in columns]
    while len(columns) > _COLUMNS_MIN and sum(widths[: len(columns)]) - _COLUMN_GAP > width:
        del columns[-1]
    table = Table(box=None, pad_edge=False, header_style="bold")
    for heading, _ in columns:
        table.add_column(heading, justify="left" if heading in _LEFT_ALIGNED else "right", no_wrap=True)
    for cells in zip(*(cells for _, cells in columns), strict=True):
        table.add_row(*cells)
    reasons = [f"{node.name}: {node.reason}" for node in report.nodes if node.reason and node.state != "serving"]
    disks = [text for node in report.nodes for text in _disk(node)]
    below = [*reasons, *report.clock_faults, *disks, *_transactions(report), _summary(report), *notes(report)]
    above = [Text(report.outage)] if report.outage else []
    return Group(*above, table, *(Text(escaped(text)) for text in below))


def _transactions(report: ClusterReport) -> list[str]:
    """Return a line about the transactions that hold locks, if there are any. Each counts once for each partition."""
    count = sum(int(node.status.get("transactions_prepared", 0)) for node in report.nodes)
    oldest_s = max(int(node.status.get("transactions_oldest_s", 0)) for node in report.nodes)
    return [f"prepared transactions: {count:,}, the oldest for {oldest_s} s"] if count else []


def _disk(node: NodeReport) -> list[str]:
    """Return the lines about the disk of a node that stores its data."""
    fields = node.as_fields()
    if fields["disk_bytes"] is None:
        return []
    typical_ms, max_ms = fields["disk_write_us"] / 1_000, fields["disk_write_us_max"] / 1_000
    text = (
        f"{node.name}: {shown_bytes(fields['disk_bytes'])} on disk, {shown_bytes(fields['disk_free_bytes'])} free, "
        f"fsync {fields['fsync']}, writes take {typical_ms:.1f} ms, at most {max_ms:.1f} ms"
    )
    return [text, *([f"{node.name}: {node.disk_refusal}"] if node.disk_refusal else [])]


def _row(node: NodeReport) -> dict[str, str]:
    """Return the cells of a node by the headings of their columns."""
    fields = node.as_fields()
    memory = fields["memory_bytes"]
    addresses = [network.client for network in node.row.addresses.values()] if node.row else []
    return {
        "node": node.name,
        "client address": ", ".join(dict.fromkeys(addresses)) if node.address in addresses else node.address,
        "state": node.state,
        "incarnation": _shown(fields["incarnation"]),
        "role": node.role,
        "table": _shown(fields["table_version"]),
        "led": _shown(fields["partitions_led"]),
        "held": _shown(fields["partitions_held"]),
        "entries": _shown(fields["entries"]),
        "memory": _shown(memory) if memory is None else shown_bytes(memory),
        "operations": _shown(fields["operations"]),
        "connections": _shown(fields["connections"]),
        "version": str(fields["version"] or "-"),
        "protocol": str(fields["protocol"] or "-"),
    }


def _summary(report: ClusterReport) -> str:
    cluster = report.cluster
    if cluster is None:
        return "no cluster table" if report.outage else "no cluster yet"
    partitions = cluster.partitions
    text = f"cluster {cluster.id}, table version {cluster.table_version}, {len(partitions)} partitions"
    leaderless = sum(partition.leader is None for partition in partitions)
    lost = sum(partition.is_lost for partition in partitions)
    text += f", {leaderless} without a leader" if leaderless else ""
    incomplete = sum(partition.has_lost_writes for partition in partitions)
    text += f", {incomplete} with lost writes" if incomplete else ""
    return text + (f", {lost} lost: run gimmal recover" if lost else "")


def _shown(number: int | None) -> str:
    return "-" if number is None else f"{number:,}"
