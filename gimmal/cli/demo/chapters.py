"""The order of the chapters of `gimmal demo`, and the clusters on which they run."""

from contextlib import ExitStack

from gimmal.cli.demo import channels, growth, keys, queues, restart, transactions
from gimmal.cli.demo.load import TIMEOUT_S
from gimmal.cli.demo.report import Report
from gimmal.testing import LocalCluster


def run_chapters(report: Report) -> None:
    pids = [*_chapters_in_memory(report), *_chapters_on_disks(report)]
    with report.chapter("Cleanup"):
        keys.processes_ended(report, pids)


def _chapters_in_memory(report: Report) -> list[int]:
    """Run the chapters of the first cluster, and return the process ids of their nodes."""
    report.say("Starting three nodes ...")
    with LocalCluster(nodes=3) as cluster:
        pids = list(cluster.pids.values())
        with cluster.connect(timeout=TIMEOUT_S) as client:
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


def _chapters_on_disks(report: Report) -> list[int]:
    """Run the chapters of the cluster with data directories, and return the process ids of its nodes."""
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
