"""The two tables of single writes on the page on performance. Each of their lines is one system."""

from collections.abc import Mapping, Sequence
from statistics import median

from benchmarks.harness.metrics import RATE, TIME, Round
from benchmarks.harness.report import table
from benchmarks.harness.rounds import Results
from benchmarks.production import PROCESSES
from benchmarks.servers import version_of
from benchmarks.summary.rows import COMPILED, SOURCE, readable
from benchmarks.writes.rows import can_jetstream_sync

ROUND_TRIP_S = 0.0005
ROUND_TRIP_MAX_S = 2 * ROUND_TRIP_S  # besides the delay, the router and both ends have to wake up
_REDIS = "redis-replicated"
_GIMMAL = {SOURCE: "gimmal from source", COMPILED: "gimmal compiled"}

OVER_NETWORK = SOURCE, COMPILED, "etcd", "postgres", "jetstream", _REDIS
ON_LOOPBACK = _REDIS, "zeromq", COMPILED, SOURCE


class WrongRoundTripError(Exception):
    """The network was not the one that the page describes."""


def network_table(serial: Results, in_processes: Results) -> str:
    """Return the table of writes to disks over a network, in which times are compared with those of etcd."""
    titles = {
        **_GIMMAL,
        "etcd": f"etcd {version_of('etcd')}",
        "postgres": f"PostgreSQL {version_of('postgres')}",
        "jetstream": f"JetStream {version_of('nats-server')}{'' if can_jetstream_sync() else ', not synced'}",
        _REDIS: f"Redis {version_of('redis-server')} with `WAIT`",
    }
    head = "system", "one write at a time", "time, if etcd's is 1", f"{PROCESSES} processes", "time, if etcd's is 1"
    lines = [
        [
            titles[system],
            readable(TIME, serial[system]),
            _relative_time(serial[system], serial["etcd"]),
            readable(RATE, in_processes[system]),
            _relative_time(in_processes[system], in_processes["etcd"]),
        ]
        for system in OVER_NETWORK
    ]
    return table(head, lines)


def floor_table(results: Results) -> str:
    """Return the table of writes in memory on loopback, in which times are compared with those of Redis."""
    titles = {**_GIMMAL, _REDIS: "Redis with `WAIT`", "zeromq": "ZeroMQ alone"}
    lines = [
        [titles[system], readable(TIME, results[system]), _relative_time(results[system], results[_REDIS])]
        for system in ON_LOOPBACK
    ]
    return table(("system", "one write at a time", "time, if Redis's is 1"), lines)


def _relative_time(rounds: Sequence[Round], baseline: Sequence[Round]) -> str:
    return f"{TIME.of(rounds) / TIME.of(baseline):.2f}"


def describe_round_trips(*rows: Mapping[str, Sequence[Round]]) -> str:
    """Return a sentence on the round trips that were measured after the rounds, and are their gauges.

    Raises:
        WrongRoundTripError: those of one system are too far from `ROUND_TRIP_S`.
    """
    medians_s = [median(each.gauge for each in rounds) for results in rows for rounds in results.values()]
    shortest_s, longest_s = min(medians_s), max(medians_s)
    text = f"Between the rounds, a round trip on TCP took {1000 * shortest_s:.2f} to {1000 * longest_s:.2f} ms."
    if shortest_s < ROUND_TRIP_S or longest_s > ROUND_TRIP_MAX_S:
        raise WrongRoundTripError(f"{text} It should take {1000 * ROUND_TRIP_S:g} ms: is the machine idle?")
    return text
