"""The command `gimmal demo`, and the order of its chapters."""

import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from gimmal.cli.app import DONE, FAILED, Json, app, print_json

if TYPE_CHECKING:
    from gimmal.cli.demo.report import Report

_TIMEOUT_S: Final = 30.0  # the demo also has to pass on a machine that is busy


@app.command()
def demo(*, as_json: Json = False) -> int:
    """Start three nodes, kill some, and check the guarantees.

    Runs for about 30 seconds on free ports of this machine and leaves no process or file behind. Exits with status 1 if
    a check failed.
    """
    from rich.console import Console  # noqa: PLC0415 - see gimmal.cli

    from gimmal.cli.demo.report import CheckFailed, Report  # noqa: PLC0415

    console = Console(quiet=as_json, highlight=False)
    report = Report(console)
    started_at_s = time.monotonic()
    try:
        _run_chapters(report)
    except CheckFailed as failure:
        report.failed(failure)
        if as_json:
            print_json({"error": "CheckFailed", "message": str(failure)})
        return FAILED
    seconds = time.monotonic() - started_at_s
    console.print(f"\n[bold green]All {report.checks_count} checks passed[/] in {seconds:.1f} s.")
    if as_json:
        chapters = [
            {"title": title, "checks": checks, "seconds": round(chapter_s, 3)}
            for title, checks, chapter_s in report.chapters
        ]
        print_json({"checks": report.checks_count, "seconds": round(seconds, 3), "chapters": chapters})
    return DONE


def _run_chapters(report: "Report") -> None:
    from gimmal.cli.demo.keys import processes_ended  # noqa: PLC0415 - see gimmal.cli

    pids = [*_chapters_in_memory(report), *_chapters_on_disks(report)]
    with report.chapter("Cleanup"):
        processes_ended(report, pids)


def _chapters_in_memory(report: "Report") -> list[int]:
    """Run the chapters of the first cluster, and return the process ids of their nodes."""
    from gimmal.cli.demo import growth, keys, queues  # noqa: PLC0415 - see gimmal.cli
    from gimmal.testing import LocalCluster  # noqa: PLC0415

    report.say("Starting three nodes ...")
    with LocalCluster(nodes=3) as cluster:
        pids = list(cluster.pids.values())
        with cluster.connect(timeout=_TIMEOUT_S) as client:
            with report.chapter("A cluster of three nodes"):
                keys.nodes(report, cluster, client)
            with report.chapter("Keys and their leaders"):
                keys.keys_and_leaders(report, cluster, client)
            with report.chapter("Time to live"):
                keys.time_to_live(report, cluster, client)
            with report.chapter("Eviction of the least recently used keys"):
                report.say("Starting a cluster of one node ...")
                with LocalCluster(nodes=1, max_entries=100, policy="lru") as small_cluster:
                    pids += small_cluster.pids.values()
                    keys.eviction(report, small_cluster)
            with report.chapter("A counter with 20 clients"):
                keys.counter(report, cluster, client)
            with report.chapter("10,000 keys in one call"):
                keys.batch(report, cluster, client)
            with report.chapter("Failover of keys during writes"):
                keys.failover(report, cluster, client)
            with report.chapter("A node joins, and another one is lost for good"):
                growth.growth(report, cluster, client)
                pids += [pid for pid in cluster.pids.values() if pid not in pids]
            with report.chapter("A queue with two consumers, and a task that fails"):
                queues.two_consumers(report, client)
            with report.chapter("Failover of a queue with messages in flight"):
                queues.failover(report, cluster, client)
    return pids


def _chapters_on_disks(report: "Report") -> list[int]:
    """Run the chapters of the cluster with data directories, and return the process ids of its nodes."""
    from gimmal.cli.demo import channels, restart, transactions  # noqa: PLC0415 - see gimmal.cli
    from gimmal.testing import LocalCluster  # noqa: PLC0415

    with ExitStack() as opened:
        with report.chapter("All nodes fail at once"):
            report.say("Starting three new nodes, each with a data directory ...")
            cluster = opened.enter_context(LocalCluster(nodes=3, data_dir=True))
            pids = list(cluster.pids.values())
            restart.failure_of_all_nodes(report, cluster)
            pids += cluster.pids.values()
        with report.chapter("Transfers between accounts, while a worker and a node are killed"):
            transactions.transfers(report, cluster)
            pids += [pid for pid in cluster.pids.values() if pid not in pids]
        with report.chapter("Failover of a channel with three subscribers"):
            channels.channel_failover(report, cluster)
    return pids
