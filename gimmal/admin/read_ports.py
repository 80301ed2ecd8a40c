"""Finds out whether reads from this machine are direct, and why not, for `gimmal doctor` and `gimmal bench`."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from gimmal.client.low_level import LowLevelClient
from gimmal.client.sync.client import Client

_TIMEOUT_MIN_S: Final = 3.0
"""Longer than a client tries to connect, so that a filtered port is reported as such."""

_FROM_SHARED_MEMORY: Final = "repeated reads come from shared memory, and need no read port"


def read_problems(db: Client, timeout: float) -> dict[str, str]:
    """Try the read port of each node that is alive, and return by its name why that has failed; "" if it has not.

    If the client of a local store reads from shared memory, its text says that instead. Only a store with a
    single node shares memory.

    Raises:
        GimmalError: no node has replied.
    """
    low_level = LowLevelClient(db)
    prefix = ""
    if (local_reads := low_level.local_reads) is not None and len(nodes := db.cluster(timeout=timeout).nodes) == 1:
        if local_reads.records is not None:
            return {node.name: _FROM_SHARED_MEMORY for node in nodes if node.state == "alive"}
        prefix = "this client has no access to shared memory, and "
    problems = low_level.check_direct_reads(max(timeout, _TIMEOUT_MIN_S))
    by_address = {address: problem and prefix + problem for address, problem in problems.items()}
    nodes = db.cluster(timeout=timeout).nodes
    return {
        node.name: by_address[node.address] for node in nodes if node.state == "alive" and node.address in by_address
    }


def described(problems: Mapping[str, str]) -> list[str]:
    """Return lines for people about the result of `read_problems`. Nodes with the same problem share one."""
    names_by_problem = defaultdict[str, list[str]](list)
    for name, problem in sorted(problems.items()):
        names_by_problem[problem].append(name)
    if list(names_by_problem) == [""]:
        return ["reads from here are direct"]
    if list(names_by_problem) == [_FROM_SHARED_MEMORY]:
        return [_FROM_SHARED_MEMORY]
    return [
        f"reads from here to {', '.join(names)} are "
        + (f"not direct, and so slower: {problem}" if problem else "direct")
        for problem, names in names_by_problem.items()
    ]
