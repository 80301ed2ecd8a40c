"""What tests of local stores ask about their nodes."""

import re
from pathlib import Path

import gimmal
from gimmal.client.local.directory import StoreDirectory
from tests.integration.waiting import state_of, wait_until


def node_processes(directory: Path) -> list[int]:
    """Return the ids of all processes that were started on demand for a directory."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if b"gimmal.launcher.on_demand" in words and bytes(directory) in words and state_of(int(entry.name)):
            found.append(int(entry.name))
    return found


def serving_node(directory: Path, other_than: int = 0) -> int:
    """Return the process id of the node when it serves."""
    pids = []

    def serves() -> bool:
        record = StoreDirectory(directory).find_node() if directory.exists() else None
        pids.append(record.pid if record and record.address else other_than)
        return pids[-1] != other_than

    wait_until(serves, "a node serves", 90)
    return pids[-1]


def port_of(directory: Path) -> int:
    """Return the client port in the settings."""
    return int(re.findall(r'listen = ".*:(\d+)"', (directory / "gimmal.toml").read_text())[0])


def operations_sent(db: gimmal.Client | gimmal.AsyncClient) -> int:
    """Return how many operations a client has sent to nodes, with its direct reads, and without retries."""
    network_client = db._current_network_client()
    return network_client.core._next_operation_number - 1 + network_client.direct_reads.answered
