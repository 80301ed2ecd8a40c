"""Compares the commands that a Redis has served with those of the gateway.

Redis counts each command since its start, for all databases together, and also within scripts.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from gimmal.admin.amounts import counted
from gimmal.admin.progress import Progress
from gimmal.gateway.scope import BLOCK_COMMANDS, COMMANDS
from gimmal.transfer.from_redis.source import Server

_OF_OPERATORS: Final = frozenset(
    {"ACL", "BGREWRITEAOF", "BGSAVE", "COMMAND", "COMMANDLOG", "CONFIG", "DEBUG", "LASTSAVE", "LATENCY", "LOLWUT"}
    | {"MEMORY", "MODULE", "MONITOR", "SAVE", "SHUTDOWN", "SLOWLOG", "CLIENT KILL", "CLIENT PAUSE", "CLIENT UNPAUSE"}
    | {"ASKING", "CLUSTER", "FAILOVER", "MIGRATE", "PSYNC", "REPLCONF", "REPLICAOF", "RESTORE-ASKING", "ROLE"}
    | {"SLAVEOF", "SYNC"}
)
"""Monitoring, replicas and people send these to nearly every Redis. They say nothing about its application."""


@dataclass(frozen=True, slots=True)
class UsedCommands:
    """The commands that the gateway lacks, each with its number of calls.

    `is_counted` is false if Redis has no statistics. `uptime_s` is the longest time that they can cover.
    """

    missing: dict[str, int]
    accepted: dict[str, int]
    of_operators: dict[str, int]
    is_counted: bool
    uptime_s: int


def check_commands(servers: list[Server], accept: Collection[str], progress: Progress) -> UsedCommands:
    """Return what the gateway lacks, and report it. `accept` has names in any case, with or without a subcommand."""
    calls = sum(map(calls_of, servers), Counter[str]())
    infos = [server.info(b"default") for server in servers]
    known = {name.decode() for name in (*COMMANDS, *BLOCK_COMMANDS)}
    known |= {name.split()[0] for name in known}  # before version 7, Redis counts no subcommands
    accepted = normalized(accept)
    uptime_s = min([int(info.get("uptime_in_seconds", 0)) for info in infos])
    used = UsedCommands({}, {}, {}, bool(calls), uptime_s)
    for name in sorted(calls.keys() - known):
        if _is_among(name, _OF_OPERATORS):
            used.of_operators[name] = calls[name]
        else:
            (used.accepted if _is_among(name, accepted) else used.missing)[name] = calls[name]
    if not calls:
        progress.print_problem("import: Redis has no INFO commandstats, so its commands could not be checked")
    for server, info in zip(servers, infos, strict=True):
        if "master_host" in info:
            progress.print_problem(
                f"import: {server.address} is a replica, and has not counted the reads of its primary's clients. "
                "Run --check on the primary too"
            )
    if used.missing:
        listed = ", ".join(f"{name} ({counted(count, 'call')})" for name, count in used.missing.items())
        option = ",".join(used.missing)
        progress.print_problem(
            f"import: the gateway lacks commands that Redis has served: {listed}. "
            f"If your applications can do without them, add --accept-missing '{option}'"
        )
    return used


def normalized(names: Collection[str]) -> set[str]:
    """Return the names of `--accept-missing` as the reports spell them."""
    return {" ".join(name.upper().replace("|", " ").split()) for name in names}


def _is_among(name: str, names: Collection[str]) -> bool:
    return name in names or name.split(maxsplit=1)[0] in names


def calls_of(server: Server) -> Counter[str]:
    """Return how often each command has succeeded. Clients also try some, and do without them if they fail."""
    calls = Counter[str]()
    for name, figures in server.figures(b"commandstats", "cmdstat_(.+)").items():
        succeeded = int(figures["calls"]) - int(figures.get("failed_calls", 0))
        calls[name.replace("|", " ").upper()] = succeeded
    return +calls
