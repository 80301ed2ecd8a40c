"""All that runs during the week: the cluster, the gateway, Prometheus, and the processes of the shop."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import redis
import rq

import gimmal
from gimmal.admin.readiness import risk_of_stopping, why_not_ready
from gimmal.testing import LocalCluster
from gimmal.testing.local_cluster import HTTP_PASSWORD
from gimmal.wire.limits import TIMEOUT_MAX_S
from tests.contrib.gateway.gateway_process import gateway
from tests.doc_pages import ROOT
from tests.integration.faults.gauges import MIB, resident_mib, status_of
from tests.integration.faults.week import application, warehouse
from tests.integration.faults.week.application import (
    ARTICLES,
    DRAFTS,
    PERMISSIONS,
    WEEK_IS_OVER,
    listen_to_news,
    payload_of,
)
from tests.integration.faults.week.background import repeating
from tests.integration.faults.week.checks import ZONES, Contents, Layout
from tests.integration.faults.week.journal import OK, Entry, Journal, select
from tests.integration.faults.week.quiet_consumer import QUEUE, QuietConsumer
from tests.integration.faults.week.shelves import CALLS_BY_SHELF
from tests.integration.monitoring.http_client import login, metric
from tests.integration.monitoring.prometheus import prometheus, query, write_targets
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker.workers import Worker

T = TypeVar("T")

MAX_MEMORY_BYTES = 16 * MIB
LONG_PATIENCE_S = 480.0
"""The alert for a slow disk may have to wait until a killed node is back: two nodes cannot tell who is slow."""
NEWSLETTERS = "newsletters"
"""A queue of RQ that has a worker only where a backup is restored. RQ's usual queue is empty during most backups."""
_REDIS_PASSWORD = "the-password-of-the-shop"
# A stopping worker of RQ waits for one more poll of its channel if the reply to UNSUBSCRIBE is fast, also on Redis.
_POLL_OF_RQ_S = 60.0
# As its configuration, the application is imported once, and not again for each job.
_WORKER_OF_RQ = "rq.cli", "worker", f"--config={application.__name__}"
_JOBS_OF_RQ = "redis-db:0:{redis-db:0}rq:job:"


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Wait like an operator: for minutes, and through the faults of other events."""

    def holds() -> object:
        with suppress(gimmal.Unavailable, gimmal.OperationTimeout):
            return condition()
        return False

    wait_until(holds, what, LONG_PATIENCE_S, every_s=1.0)


def result_of(call: Callable[[], T], what: str) -> T:
    """Repeat a call as `wait_for` does until it succeeds, and return its result."""
    results: list[T] = []

    def has_succeeded() -> bool:
        results.append(call())
        return True

    wait_for(has_succeeded, what)
    return results[0]


def _processes_of(worker: Worker) -> list[int]:
    """Return the ids of the processes that have become ready, the oldest first."""
    return [int(pid) for pid in re.findall(r"\[(\d+)\] process ready", worker.log)]


class Site:
    """A cluster and its gateway, with credentials for the shop and its operator. It runs until `stack` closes."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.directory = directory
        self.cluster = LocalCluster(3, zones=ZONES, data_dir=True, auth=True, http=True, max_memory=MAX_MEMORY_BYTES)
        stack.callback(self.cluster.close)
        stack.callback(self._keep_logs)
        self.db = stack.enter_context(self.cluster.connect(timeout=PATIENCE_S))
        self.cluster_id = self.db.cluster().id
        self._shop_url_without_id = self.url_for("shop", **PERMISSIONS)
        self.shop_url = f"{self._shop_url_without_id}&cluster_id={self.cluster_id}"
        """The shop names its cluster. The gateway, the quiet consumer and the operator do not, so both kinds run."""
        self._operator_url = self.url_for("operator", admin=True)
        self.journal = Journal(directory)
        self.version = 1
        self.retrying = threading.Lock()
        self._services = stack.enter_context(ExitStack())
        self._redis_url = self._start_gateway()

    def _keep_logs(self) -> None:
        for name in self.cluster.names:
            (self.directory / f"{name}.log").write_text(self.cluster.logs(name))

    def url_for(self, client: str, **permissions: Any) -> str:
        return f"gimmal://{self.cluster.seeds}?key_file={self.cluster.new_key_file(client, **permissions)}"

    def run(self, *words: str) -> None:
        """Run a command of `gimmal` as the operator. It has to succeed."""
        command = [sys.executable, "-m", "gimmal", *words, f"--seeds={self._operator_url}"]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=LONG_PATIENCE_S, check=False)
        assert done.returncode == 0, f"gimmal {' '.join(words)}: {done.stdout}{done.stderr}"

    def refuses_clients_of(self, other: "Site") -> bool:
        """Point a client that names another cluster at this one. Return whether its error says so; it must get one."""
        try:
            with gimmal.connect(self._shop_url_without_id, cluster_id=other.cluster_id) as db:
                db.set("shop.stray", "")
        except gimmal.NoRoute as error:
            return self.cluster_id in str(error)
        raise AssertionError("a client that names its cluster has written to another one")

    def largest_entry_count(self) -> int:
        """Return the number of keys on the fullest running node, with those that have expired and are still stored."""

        def largest() -> int:
            return max(int(status_of(self.cluster, name)["entries"]) for name in self.cluster.pids)

        return result_of(largest, "the running nodes reply")

    def retry_dead_charges(self) -> None:
        """Note the dead letters, and retry exactly those."""
        with self.retrying:
            while letters := self.db.queue("shop.charge").dead_letters():
                for letter in letters:
                    self.journal.add("dead", f"{letter.payload['order']['name']} {letter.id}")
                self.run("queue", "redrive", "shop.charge", f"--limit={len(letters)}")

    def let_the_long_job_end(self) -> None:
        (self.directory / WEEK_IS_OVER).touch()

    @contextmanager
    def worker(self, version: int) -> Iterator[Worker]:
        with Worker(self.directory, self.shop_url, application.__name__, VERSION=str(version)) as worker:
            worker.wait_for("process ready")
            yield worker
            assert worker.stop() == 0, "gimmal worker has failed"
            killed = {one.detail for one in select(self.journal.read(), "killed")}
            assert len(set(_processes_of(worker)) - killed) == 1, "gimmal worker had to replace its process"

    @contextmanager
    def _process(self, name: str, *arguments: str) -> Iterator["subprocess.Popen[bytes]"]:
        """Run a module of Python. After the block, close its input, and wait for it to exit without an error."""
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT)))),
            "GIMMAL_URL": self.shop_url,
            "RQ_REDIS_URL": self._redis_url,
            "VERSION": str(self.version),
        }
        command = [sys.executable, "-m", *arguments]
        with (
            (self.directory / f"{name}.log").open("ab") as log,
            subprocess.Popen(
                command, cwd=self.directory, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            ) as process,
        ):
            try:
                yield process
                process.communicate(timeout=2 * PATIENCE_S + (_POLL_OF_RQ_S if name == "rq" else 0))
                assert process.returncode == 0, f"a process has exited with {process.returncode}: see {name}.log"
            finally:
                process.kill()

    def _start_gateway(self) -> str:
        keys, channels = ["redis-db:0:*"], ["rq:*"]
        url = self.url_for("gateway", read=keys, write=keys, publish=channels, subscribe=channels)
        password = self.directory / "redis.password"
        password.touch(mode=0o600)
        password.write_text(_REDIS_PASSWORD)
        port = self._services.enter_context(gateway(url, f"--password-file={password}", is_patient=False))
        return f"redis://:{_REDIS_PASSWORD}@127.0.0.1:{port}"

    def run_jobs_of_rq(self, queue: str) -> None:
        """Start a worker of RQ, and wait until it has emptied a queue."""
        with self._process("rq", *_WORKER_OF_RQ, "--burst", queue):
            pass

    def backlog(self) -> int:
        """Return the number of the shop's unfinished jobs."""
        groups = [queue.groups["default"] for queue in self.db.queues() if queue.name != QUEUE]
        return sum(group[count] for group in groups for count in ("pending", "delayed", "in_progress"))

    def is_in_sync(self) -> bool:
        """Return whether `gimmal health --in-sync` would allow to stop any node."""
        statuses = [status_of(self.cluster, name) for name in self.cluster.pids]
        return not any(why_not_ready(status) or risk_of_stopping(status) for status in statuses)

    def layout(self) -> Layout:
        state = self.db.cluster()
        return Layout(
            {node.name: node.zone for node in state.nodes}, state.voters, [row.replicas for row in state.partitions]
        )

    def direct_reads(self) -> dict[str, int]:
        """Return how many reads the read port of each node has answered since its start. All nodes have to run."""
        headers = login(HTTP_PASSWORD)
        return {name: int(metric(url, "direct_reads_total", headers)) for name, url in self.cluster.urls.items()}

    def _receipts(self, journal: list[Entry]) -> Iterator[tuple[str, str]]:
        """Yield (id, result) for each job of a journal that has a result here."""
        app = gimmal.App("shop", self.shop_url)

        @app.job(result_ttl=86_400)
        def charge() -> str:
            raise NotImplementedError

        with app.db:
            for one in select(journal, "id of charge"):
                with suppress(gimmal.JobFailed, TimeoutError):
                    yield one.detail, charge.result(one.detail, timeout=0)

    def contents(self, journal: list[Entry]) -> Contents:
        def below(prefix: str) -> dict[str, Any]:
            return {key.removeprefix(prefix): value for key, value in self.db.get_many(self.db.scan(prefix)).items()}

        return Contents(
            applied=below("applied:"),
            receipt_by_id=dict(self._receipts(journal)),
            sessions={name for name, value in below("session:").items() if value == payload_of(name)},
            mails={key.removeprefix(_JOBS_OF_RQ) for key in self.db.scan(_JOBS_OF_RQ)},
            invoice_by_name=below("shop.invoice:"),
            apologies=below("shop.apologies:"),
            members=self.db.get("shop.members"),
            digest_by_shelf=warehouse.digests(self.db),
        )


class Production(Site):
    """The site that has the bad week. Events use it from several threads."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        super().__init__(stack, directory)
        self._monitoring = directory / "prometheus"
        self._monitoring.mkdir()
        self._prometheus_url = stack.enter_context(prometheus(self.cluster, self._monitoring, {"gimmal": "15s"}))
        with redis.Redis.from_url(self._redis_url) as client:
            rq.Queue(NEWSLETTERS, client).enqueue(application.send_mail, "newsletter", payload_of("newsletter"))
        self.db.set_many(dict.fromkeys([*DRAFTS, *ARTICLES], ""))
        listen_to_news(self._services.enter_context(gimmal.connect(self.shop_url)), self.journal)  # for the whole week
        self._start_warehouse()
        self._quiet_clients = stack.enter_context(ExitStack())
        url = self.url_for("courier", produce=[QUEUE], consume=[QUEUE])
        self._quiet_consumer = QuietConsumer(self._quiet_clients, url, self.journal)
        self._changing_workers = threading.Lock()
        self._has_workers = False
        self._has_webs = True
        self._workers = self._services.enter_context(ExitStack())
        self._webs = [self._services.enter_context(ExitStack()) for _ in range(2)]
        self.start_workers()
        self.db.queue("shop.bill_members").produce({"letter": payload_of("letter")})
        self._replace_webs()
        wait_for(lambda: len(query(self._prometheus_url, "up == 1")) == 3, "Prometheus scrapes all nodes")

    # -- the shop ---------------------------------------------------------------------------------------------------

    def deploy(self) -> None:
        """Roll out the next version. The web goes first, so that old workers meet new jobs."""
        self.version += 1
        self._replace_webs()
        with self._changing_workers:
            if self._has_workers:
                self._replace_workers()

    def start_workers(self) -> None:
        with self._changing_workers:
            self._has_workers = True
            self._replace_workers()

    def stop_workers(self) -> None:
        with self._changing_workers:
            self._has_workers = False
            self._workers.close()

    def kill_the_long_job(self) -> bool:
        """Kill the process of the long job, and wait for its replacement. Return whether that has hit the job."""
        with self._changing_workers:
            steps, processes = select(self.journal.read(), "billed"), _processes_of(self._worker)
            if not (self._has_workers and steps and steps[-1].process == processes[-1]):
                return False
            self.journal.add("killed", "worker", processes[-1])
            os.kill(processes[-1], signal.SIGKILL)
            self._worker.wait_for("process ready", len(processes) + 1)
            # After a conflict, the job is back in its queue for a moment.
            return bool(re.search(f"process {processes[-1]} exited: .* bill_members", self._worker.log))

    def stop_webs(self) -> None:
        self._has_webs = False
        for web in self._webs:
            web.close()

    def stop_shop(self) -> None:
        self._services.close()

    def finish_the_quiet_consumer(self) -> None:
        with self._quiet_clients:
            self._quiet_consumer.finish(self.cluster)

    def _start_warehouse(self) -> None:
        db = self._services.enter_context(gimmal.connect(self.shop_url, timeout=TIMEOUT_MAX_S))
        for prefix in CALLS_BY_SHELF:
            shelf = warehouse.Shelf(db, self.journal, prefix)
            self._services.enter_context(repeating(shelf.write, warehouse.WRITE_PAUSE_S))

    def _replace_workers(self) -> None:
        with self._workers.pop_all():  # the old ones stop when the new ones run
            self._workers.enter_context(self._worker_of_rq())
            self._worker: Worker = self._workers.enter_context(self.worker(self.version))

    def _replace_webs(self) -> None:
        for web in self._webs:
            with web.pop_all():
                web.enter_context(self._web())

    @contextmanager
    def _web(self) -> Iterator[None]:
        with self._process("web", f"{application.__package__}.web") as process:
            wait_for(lambda: select(self.journal.read(), "web started", process.pid), "the web process has started")
            yield

    @contextmanager
    def _worker_of_rq(self) -> Iterator[None]:
        with self._process("rq", *_WORKER_OF_RQ) as process:
            yield
            assert process.poll() is None, "the worker of RQ has exited by itself: see rq.log"
            if self._has_webs:
                (self.directory / application.stop_request(process.pid)).touch()
            else:  # no job will come
                process.terminate()

    # -- the world around it ----------------------------------------------------------------------------------------

    @contextmanager
    def during(self, condition: Path) -> Iterator[None]:
        """Let a condition of `application`, such as SALE, hold for a block."""
        (self.directory / condition).touch()
        try:
            yield
        finally:
            (self.directory / condition).unlink()

    def add_node(self) -> str:
        name = self.cluster.add_node()
        self.journal.add("joined", name)
        write_targets(self.cluster, self._monitoring)
        return name

    def observe_late_direct_reads(self) -> None:
        """Wait until each node has answered further direct reads, and note how many. Call this after the last event."""
        before = self.direct_reads()
        with suppress(AssertionError):  # the checks name the nodes
            wait_for(lambda: all(count > before[name] for name, count in self.direct_reads().items()), "all have")
        for name, count in self.direct_reads().items():
            self.journal.add("late direct reads", name, count - before[name])

    def observe(self) -> None:
        """Note the alerts that fire, and the memory of each node's process."""
        for labels in query(self._prometheus_url, 'ALERTS{alertstate="firing"}'):
            self.journal.add("alert", labels["alertname"], labels.get("instance", ""))
        for name, pid in self.cluster.pids.items():
            with suppress(FileNotFoundError, ProcessLookupError):  # an event has just stopped it
                self.journal.add("resident MiB", name, resident_mib(pid))

    def compare_replicas(self) -> None:
        """Do what `gimmal verify` does, and note the result. While a node is down, this compares the others."""
        has_all_nodes = len(self.cluster.pids) == len(self.cluster.names)
        try:
            report = self.cluster.compare_replicas()
        except gimmal.NoRoute:
            self.journal.add("compared", "replicas", "interrupted")
            return
        for partition, digest_by_node in report.differing.items():
            self.journal.add("replicas differ", f"{partition} {digest_by_node}")
        self.journal.add("compared", "replicas", OK if has_all_nodes and report.is_good else "in part")

    def wait_for_next(self, kind: str, detail: Any, count: int = 1) -> None:
        """Wait until the journal has so many new entries."""
        now_s = time.monotonic()
        wait_for(
            lambda: len(select(self.journal.read(), kind, detail, since_s=now_s)) >= count,
            f"the journal has {kind}: {detail}",
        )

    def wait_for_alerts(self, alerts: tuple[str, ...], node: str | None) -> None:
        now_s = time.monotonic()
        wait_for(
            lambda: {one.name for one in select(self.journal.read(), "alert", node, since_s=now_s)} >= set(alerts),
            f"Prometheus fires {' and '.join(alerts)}",
        )
