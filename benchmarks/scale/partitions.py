"""The CPU time of a write and the balance of leaders, by the number of partitions."""

from contextlib import closing

from benchmarks.harness.metrics import CLIENT_CPU, SERVER_CPU
from benchmarks.harness.report import table_of
from benchmarks.harness.rounds import Runner
from benchmarks.harness.rows import Row, System
from benchmarks.keys.clients import gimmal_keys
from benchmarks.scale.validity import busy_share, doubts_about_machine
from benchmarks.scale.writes import Writes
from benchmarks.servers import Gimmal
from gimmal.hashing import Member, plan

COUNTS = (64, 128, 256, 512, 1024)


def partitions(rounds: int, seconds: float) -> str:
    """Return the table of clusters with different numbers of partitions."""
    doubts = doubts_about_machine(busy_share())
    systems = [System(f"{count} partitions", Gimmal(partitions=count), gimmal_keys) for count in COUNTS]
    with closing(Runner(rounds, seconds)) as runner:
        results = runner.measure(Row("partitions", "", Writes(tasks=200), systems))
    rows = []
    for count, measured in zip(COUNTS, results.values(), strict=True):
        row = {
            "partitions": str(count),
            "CPU us, client": f"{CLIENT_CPU.of(measured):.1f}",
            "CPU us, all nodes": f"{SERVER_CPU.of(measured):.1f}",
        }
        for size in (3, 10, 30, 100):
            led = plan([Member(f"n{number}") for number in range(size)], count, 3).partitions_led()
            row[f"busiest leader of {size}"] = f"{max(led.values()) * size / count:.2f}"
        rows.append(row)
    return "\n\n".join([*doubts, table_of(rows)])
