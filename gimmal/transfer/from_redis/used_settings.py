"""Names what applications get from the settings of a Redis. No command of theirs shows that they rely on it."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from gimmal.admin.amounts import counted
from gimmal.admin.progress import Progress
from gimmal.transfer.from_redis.source import Server, as_dict
from gimmal.transfer.from_redis.used_commands import calls_of, normalized

_EVENTS: Final = "KEYSPACE-EVENTS"
"""Their name for `--accept-missing`."""


@dataclass(frozen=True, slots=True)
class UsedSettings:
    """Whether a client may get keyspace events, and whether Redis evicts keys. None if Redis does not tell.

    `is_fit` is false if applications may miss the events, and the operator has not accepted that.
    """

    keyspace_events: bool | None
    eviction: bool | None
    is_fit: bool


def check_settings(servers: list[Server], accept: Collection[str], progress: Progress) -> UsedSettings:
    """Return what the settings give to applications, and report it."""
    infos = [server.info(b"default") for server in servers]
    events, eviction = _any(list(map(_may_deliver_events, servers))), _any(list(map(_evicts, infos)))
    is_fit = events is False or _EVENTS in normalized(accept)
    if not is_fit:
        found = "sends" if events else "does not tell its notify-keyspace-events, so it may send"
        progress.print_problem(
            f"import: Redis {found} keyspace events to subscribers. The gateway sends none. "
            f"If your applications can do without them, add --accept-missing {_EVENTS}"
        )
    if eviction is not False:
        policies = ", ".join(sorted({info["maxmemory_policy"] for info in infos if _evicts(info)}))
        evicted = counted(sum([int(info.get("evicted_keys", 0)) for info in infos]), "key")
        found = f"evicts keys ({policies}; {evicted} so far)" if eviction else "does not tell whether it evicts keys"
        progress.print_problem(
            f"import: Redis {found}. gimmal evicts the keys of the gateway only with max_memory and the policy lru, "
            "and then also those without a time to live. See docs/how-to/memory.md"
        )
    return UsedSettings(events, eviction, is_fit)


def _any(answers: list[bool | None]) -> bool | None:
    return True if True in answers else None if None in answers else False


def _may_deliver_events(server: Server) -> bool | None:
    # PUBSUB CHANNELS would not settle it: it omits patterns, and the next check would take it for an application's.
    calls = calls_of(server)
    if calls and not (calls["SUBSCRIBE"] or calls["PSUBSCRIBE"]):
        return False
    name = b"notify-keyspace-events"
    flags = as_dict(server.reply_if_served((b"CONFIG", b"GET", name)) or []).get(name)
    return None if flags is None else b"K" in flags or b"E" in flags  # the other letters only choose among the events


def _evicts(info: dict[str, str]) -> bool | None:
    if info.get("maxmemory") == "0":
        return False
    return info["maxmemory_policy"] != "noeviction" if "maxmemory_policy" in info else None
