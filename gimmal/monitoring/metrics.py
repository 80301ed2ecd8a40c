"""The metrics of one node, in the text format of Prometheus. They need no other node.

A node reports the queue shards and the followers of the partitions that it leads. So the sum over all nodes counts
each message once. A name that ends in `_total` is a counter.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Final

from gimmal.admin.readiness import is_serving, why_not_ready
from gimmal.cluster.failure_domains import domains_at_risk
from gimmal.node.clocks import read_clocks
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.node.meter import BOUNDS_S, TIMED_ONE_IN, Meter
from gimmal.security.escaping import escaped
from gimmal.store.queues import Shard
from gimmal.store.queues.shard_keys import queue_of, shard_number
from gimmal.wire import commands
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import RATE_PERIOD_S

MEDIA_TYPE: Final = "text/plain; version=0.0.4"
GROUPS_MAX: Final = 5_000
_TURN_S: Final = 0.002

_FROM_STATUS: Final = {
    "serving": ("serving", "1 if the node serves and has a lease."),
    "ready": ("ready", "1 if /readyz succeeds."),
    "slow": ("slow", "1 if the node is much slower than its peers, or keeps dropping out."),
    "has_lease": ("has_lease", "1 if the node has a lease of the meta group."),
    "uptime_s": ("uptime_seconds", "Time since the start of the process."),
    "nodes_alive": (
        "nodes_alive",
        "Nodes in the cluster that are not down. It changes only while a majority of the voters is running.",
    ),
    "voters_lacking": ("voters_lacking", "Voters that are silent, lack entries of the log, or are yet to be added."),
    "hits": ("hits_total", "Keys that get and get_many have found."),
    "misses": ("misses_total", "Keys that get and get_many have not found."),
    "direct_reads": ("direct_reads_total", "Reads that the read port has answered."),
    "expired": ("expired_keys_total", "Keys deleted at their expiry time."),
    "evicted": ("evicted_keys_total", "Keys deleted at a memory limit."),
    "evicted_marked": ("evicted_marked_keys_total", "The evicted keys that were marked as cache."),
    "entries": ("entries", "Keys in all replicas on the node."),
    "max_entries": ("entries_limit", "The setting max_entries."),
    "memory_bytes": ("memory_bytes", "Memory of the data in all replicas on the node."),
    "cache_bytes": ("memory_cache_bytes", "The part of the memory that may be evicted."),
    "kept_key_bytes": ("memory_kept_keys_bytes", "The part of the memory with keys that are never evicted."),
    "queue_bytes": ("memory_queues_bytes", "The part of the memory with queues, transactions and write sessions."),
    "kept_percent": ("memory_kept_percent", "How much of its closest limit the node cannot evict; 0 without a limit."),
    "max_memory": ("memory_limit_bytes", "The setting max_memory."),
    "process_limit_bytes": (
        "process_limit_bytes",
        "The memory that the process may take: that of its container, else three times max_memory, or the machine's.",
    ),
    "missing_files": ("files_missing", "1 if files were deleted from the data directory of the running node."),
    "disk_bytes": ("disk_bytes", "Size of the stored replicas."),
    "disk_free_bytes": ("disk_free_bytes", "Free space for the data directory."),
    "connections": ("connections", "Connections of clients and subscribers."),
    "read_connections": ("read_connections", "Connections of clients to the read port."),
    "connections_max": ("connections_limit", "The setting connections_max."),
    "connections_refused": ("connections_refused_total", "Connections closed at a limit."),
    "keys_refused": ("authentication_failures_total", "Connections refused because of their credentials."),
    "protocol_errors": ("protocol_errors_total", "Malformed messages."),
    "consumes_waiting": ("consumes_waiting", "Consume requests that wait for a message."),
    "watches_waiting": ("watches_waiting", "Requests that wait for a change of a key."),
    "transactions_prepared": ("transactions_prepared", "Undecided or unfinished transactions in led partitions."),
    "transactions_oldest_s": ("transactions_oldest_seconds", "Age of the oldest of them, which locks its keys."),
    "subscriptions": ("subscriptions", "Subscriptions to channels and patterns."),
    "slow_subscribers": ("slow_subscribers_total", "Times that a slow subscriber began to miss messages."),
    "partitions_led": ("partitions_led", "Partitions that the node leads."),
    "partitions_held": ("replicas", "Replicas on the node."),
    "partitions_under_replicated": ("partitions_under_replicated", "Partitions here that lack an in-sync replica."),
    "replicas_diverged": ("replicas_diverged", "Replicas here with confirmed writes that their leader lacks."),
    "writes_slowed": ("writes_slowed_total", "Writes that have waited for a follower that was catching up."),
    "catch_ups_restarted": ("catch_ups_restarted_total", "Times that a follower had to begin its catch-up again."),
    "without_leader": ("partitions_without_leader", "Partitions of the cluster that have no leader."),
    "lost": ("partitions_lost", "Partitions of the cluster that have lost all complete replicas."),
    "zones_at_risk": (
        "zones_at_risk",
        "Zones, or hosts without a zone, whose loss would stop writes although the cluster could survive it.",
    ),
    "uncommitted_bytes": ("uncommitted_bytes", "Writes that wait for followers or the disk."),
}
"""The name and description of a metric, by its key in the status."""

_OF_SHARDS: Final = (
    ("queue_paused", "1 if the queue is paused."),
    ("queue_rate_limit", "The queue's rate limit, in messages per second."),
    ("queue_in_flight_limit", "The setting max_in_flight."),
    ("queue_schedules", "Schedules of the queue."),
    ("queue_next_firing_timestamp_seconds", "Unix time at which the next schedule fires."),
    ("queue_retained", "Messages that are kept for replay."),
    ("queue_log_only", "1 if the queue has the setting log_only."),
)
"""In the order of `_rules_of`."""

_OF_GROUPS: Final = (
    ("queue_pending", "Messages that wait for a consumer."),
    ("queue_in_progress", "Messages that consumers are working on."),
    ("queue_completed_total", "Acknowledged messages."),
    ("queue_dead_letters", "Dead letters."),
    ("queue_delayed", "Messages that are not due yet."),
    ("queue_redelivered_total", "Deliveries after the first."),
    ("queue_expired_total", "Messages that have expired."),
    ("queue_oldest_age_seconds", "Age of the oldest pending message."),
    ("queue_retrying", "The delayed messages that have failed before."),
    ("queue_consumers", "Live clients that have asked for messages."),
)
"""In the order of `Shard.counts` and `QueueHealth.figures`."""


async def render(core: NodeCore, config: NodeConfig) -> bytes:
    """Return all metrics."""
    assert core.meter is not None, "a node with HTTP has a meter"
    return "".join([*_status(core, config), *_commands(core.meter), *_lag(core), *await _queues(core)]).encode()


def shown_name(name: bytes) -> str:
    """Return a name as one line of valid Unicode. Different names have different results."""
    return escaped(name.decode(errors="surrogateescape").replace("\\", "\\\\"))


def _status(core: NodeCore, config: NodeConfig) -> Iterator[str]:
    status = core.status(read_clocks())
    partitions = core.data.table.partitions if core.data.table is not None else ()
    values: dict[str, int | str | None] = {
        **status,
        "serving": is_serving(status),
        "ready": not why_not_ready(status),
        "missing_files": bool(status["missing_files"]),
        "slow": bool(status["slow"]),
        "max_entries": config.max_entries,
        "max_memory": config.max_memory,
        "connections_max": config.connections_max,
        "without_leader": sum(row.leader is None for row in partitions),
        "lost": sum(row.is_lost for row in partitions),
        "zones_at_risk": len(domains_at_risk(core.data.table)) if core.data.table is not None else 0,
    }
    labels = _labels(name=core.name, cluster_id=status["cluster"], zone=config.zone, meta_role=status["meta_role"])
    yield _family("node_info", "Always 1; the labels describe the node.", [(labels, 1)])
    for key, (name, text) in _FROM_STATUS.items():
        if (value := values.get(key)) is not None:
            yield _family(name, text, [("", int(value))])
    if "resident_bytes" in status:  # without the prefix, because dashboards know this name from other programs
        name = "process_resident_memory_bytes"
        yield f"# HELP {name} Resident memory of the process.\n# TYPE {name} gauge\n{name} {status['resident_bytes']}\n"
    latency_s = int(status["latency_us"]) / 1e6
    yield _family("node_latency_seconds", "How long a write waits for the node; 0 if not measured.", [("", latency_s)])


def _commands(meter: Meter) -> Iterator[str]:
    names = {
        code: spec.name.replace(" ", "_") for code, spec in sorted(commands.COMMANDS.items()) if not spec.is_internal
    }
    counts = [(_labels(command=name), meter.operations[code]) for code, name in names.items()]
    yield _family("commands_total", "Operations received from clients.", counts)
    refusals = [(_labels(reason=refusal.name.lower()), meter.refusals[refusal]) for refusal in Refusal]
    yield _family("refusals_total", "Operations refused.", refusals)
    name = "command_duration_seconds"
    yield _family(name, f"Time from arrival to reply, of one operation in {TIMED_ONE_IN}.", kind="histogram")
    for code, histogram in meter.durations.items():
        for bound, count in zip((*BOUNDS_S, "+Inf"), accumulate(histogram.counts), strict=True):
            yield _sample(f"{name}_bucket", _labels(command=names[code], le=bound), count)
        yield _sample(f"{name}_sum", _labels(command=names[code]), histogram.sum_s)
        yield _sample(f"{name}_count", _labels(command=names[code]), sum(histogram.counts))


def _lag(core: NodeCore) -> Iterator[str]:
    """Yield the lag of each follower. Its age is a lower bound if the log no longer has the next entry."""
    now_ms = _now_ms(core)
    entries, ages_ms = Counter[str](), Counter[str]()
    for replica in core.data.serving.replica_manager.replicas.values():
        log = replica.log
        for progress in replica.leader_state.followers if replica.leader_state is not None else ():
            name = progress.member.name
            acknowledged = max(progress.match, progress.aligns_at or 0)
            entries[name] += log.last - acknowledged
            if acknowledged < log.last:
                logged_ms = log.now_ms
                if log.entries:
                    _, logged_ms, *_ = log.entries[max(acknowledged - log.base, 0)]
                ages_ms[name] = max(ages_ms[name], now_ms - logged_ms)
    counts = [(_labels(follower=name), entries[name]) for name in entries]
    yield _family("replication_lag_entries", "Log entries that a follower has not acknowledged.", counts)
    ages_s = [(_labels(follower=name), ages_ms[name] / 1000) for name in entries]
    yield _family("replication_lag_seconds", "Age of the oldest entry that a follower has not acknowledged.", ages_s)


async def _queues(core: NodeCore) -> list[str]:
    """Return the metrics of shards and their groups. The node has a turn every `_TURN_S`, in which they may change."""
    families = {name: [_family(name, text)] for name, text in (*_OF_SHARDS, *_OF_GROUPS)}
    shard_count, group_count, turn_at_s = 0, 0, 0.0
    for partition, key, group_name in _shards_and_groups(core):
        if read_clocks().seconds > turn_at_s:
            await asyncio.sleep(0)
            turn_at_s = read_clocks().seconds + _TURN_S
        try:
            shard = core.data.serving.served[partition].engine.queues.shards[key]
            group = None if group_name is None else shard.groups[group_name]
        except KeyError:
            continue
        queue, number = shown_name(queue_of(key)), shown_name(shard_number(key))
        if group_name is None or group is None:
            shard_count += 1
            if shard_count <= GROUPS_MAX:
                _add(families, _OF_SHARDS, _labels(queue=queue, shard=number), _rules_of(shard))
        else:
            group_count += 1
            if group_count <= GROUPS_MAX:
                *counts, age_ms = shard.counts(group, _now_ms(core))
                labels = _labels(queue=queue, group=shown_name(group_name), shard=number)
                health = core.data.serving.components.queue_health.figures(partition, key, group_name, _now_ms(core))
                _add(families, _OF_GROUPS, labels, (*counts, age_ms / 1000, *health))
    text = f"Groups of shards without metrics, because the node leads more than {GROUPS_MAX}."
    omitted = _family("queue_groups_omitted", text, [("", max(group_count - GROUPS_MAX, 0))])
    return [*map("".join, families.values()), omitted]


def _rules_of(shard: Shard) -> tuple[float | None, ...]:
    """Return the values of `_OF_SHARDS`; None for what the queue does not have."""
    settings = shard.settings
    return (
        settings.paused,
        settings.rate / RATE_PERIOD_S or None,
        settings.max_in_flight or None,
        len(shard.schedules) or None,
        shard.next_firing_ms() / 1000 or None,
        shard.retained_count if settings.retention_ms else None,
        settings.log_only or None,
    )


def _add(
    families: dict[str, list[str]], names: Iterable[tuple[str, str]], labels: str, values: Iterable[float | None]
) -> None:
    for (name, _), value in zip(names, values, strict=True):
        if value is not None:
            families[name].append(_sample(name, labels, value))


def _shards_and_groups(core: NodeCore) -> Iterator[tuple[int, bytes, bytes | None]]:
    """Yield (partition, key, None) for each shard, and (partition, key, name) for each of its groups."""
    for partition, replica in core.data.serving.served.copy().items():
        for key, shard in replica.engine.queues.shards.copy().items():
            for name in [None, *shard.groups]:
                yield partition, key, name


def _now_ms(core: NodeCore) -> int:
    """Return the time of the cluster, without advancing the clock of the core."""
    last_turn = core.data.serving.leadership.now
    return last_turn.unix_ms + int((read_clocks().seconds - last_turn.seconds) * 1000)


# -- the text format ----------------------------------------------------------------------------------------------


def _family(name: str, text: str, samples: Iterable[tuple[str, float]] = (), kind: str = "") -> str:
    kind = kind or ("counter" if name.endswith("_total") else "gauge")
    head = f"# HELP gimmal_{name} {text}\n# TYPE gimmal_{name} {kind}\n"
    return head + "".join(_sample(name, labels, value) for labels, value in samples)


def _sample(name: str, labels: str, value: float) -> str:
    return f"gimmal_{name}{labels} {value}\n"


def _labels(**values: object) -> str:
    return "{" + ",".join(f'{name}="{_quoted(str(value))}"' for name, value in values.items()) + "}"


def _quoted(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
