"""The suite about gimmal as it is deployed: with a memory limit and a disk, and with many client processes."""

from dataclasses import replace

from benchmarks.harness.rows import Row, Suite, System
from benchmarks.keys.clients import gimmal_keys
from benchmarks.keys.loads import Calls
from benchmarks.keys.processes import Processes
from benchmarks.keys.rows import SET, SET_200, SET_MANY, WAITING_MASTER, waiting
from benchmarks.servers import Gimmal

NOTES = """\
| setting | nodes |
| --- | --- |
| default | three, with three replicas in memory |
| limit | the same with `max_memory` of 1 GB, which the keys do not reach |
| limit and disk | the same with `max_memory` and a data directory, and the default `fsync` |

Each of the processes has a blocking client, and makes one call at a time. redis is a Redis Cluster of three masters
with two replicas each, in memory, and a SET waits for both with WAIT. redis-replicated is one such master."""

PROCESSES = 24
LIMITED = Gimmal(max_memory="1gb")
SETTINGS = [
    System("gimmal", Gimmal(), gimmal_keys, "default"),
    System("gimmal", LIMITED, gimmal_keys, "limit"),
    System("gimmal", replace(LIMITED, fsync="always"), gimmal_keys, "limit and disk"),
]
WITH_REDIS = [*SETTINGS, *(redis._replace(variant="default") for redis in (waiting(3)[1], WAITING_MASTER))]


def in_processes(write_every: int) -> Processes:
    """Return the load of many processes, of whose calls every `write_every`th is a SET."""
    return Processes(each=Calls(write_every=write_every, key_count=1_000), count=PROCESSES)


ROWS = (
    Row("processes-set", f"SET, {PROCESSES} processes", in_processes(1), WITH_REDIS),
    Row("processes-mix", f"90 % GET, 10 % SET, {PROCESSES} processes", in_processes(10), WITH_REDIS),
    Row("limited-set", "serial SET", SET, SETTINGS),
    Row("limited-set-200", "asyncio SET, 200 tasks", SET_200, SETTINGS),
    Row("limited-set-many", "set_many of 100", SET_MANY, SETTINGS),
)
SUITE = Suite("production", ROWS, NOTES)
