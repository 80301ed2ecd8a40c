"""Jobs that read commit in batches, and stay strictly serializable. With `-s`, this prints how long others wait."""

import os
import re
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from graphlib import TopologicalSorter
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import pytest

import gimmal
from gimmal.errors import CLUSTER_ERRORS
from gimmal.testing import LocalCluster
from tests.integration.local.stores import serving_node
from tests.integration.stopping import KILL
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker import readers
from tests.integration.worker.readers import CHANGE
from tests.integration.worker.test_transactional_jobs import ended
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.slow

OPENING_CENTS = 100
DEPOSIT = CHANGE + 1


class Bank:
    """A paused backlog of transfers, and a writer outside the workers that deposits single cents."""

    def __init__(self, stack: ExitStack, url: str, account_count: int, total: int) -> None:
        readers.app.url = f"{url}?timeout={PATIENCE_S}"
        self.db, self.queue, rng = stack.enter_context(readers.app.db), readers.transfer.queue, Random(1)
        self.accounts = [f"account:{number}" for number in range(account_count)]
        self.orders: list[dict[str, Any]] = [
            {"number": number, "source": source, "target": target, "cents": rng.randint(1, OPENING_CENTS)}
            for number, (source, target) in enumerate([rng.sample(self.accounts, 2) for _ in range(total)])
        ]
        self.deposits: list[tuple[str, int]] = []  # with the value that each has found
        self.uncertain: list[str] = []  # the accounts of the deposits that have failed
        self.waits_s: list[float] = []
        self.db.set_many(dict.fromkeys(self.accounts, OPENING_CENTS))
        self.queue.produce_many(self.orders)
        self.queue.pause()

    def deposit_until(self, is_over: threading.Event, timeout_s: float) -> None:
        rng = Random(2)
        while not is_over.wait(0.02):
            account, began = rng.choice(self.accounts), time.monotonic()
            try:
                self.deposits.append((account, self.db.incr(account, DEPOSIT, timeout=timeout_s) - DEPOSIT))
            except CLUSTER_ERRORS:
                self.uncertain.append(account)
            self.waits_s.append(time.monotonic() - began)

    def wait_for_share(self, share: float) -> None:
        goal = share * len(self.orders)
        wait_until(lambda: ended(readers.transfer) >= goal, f"{share:.0%} have ended", 20 * PATIENCE_S, every_s=0.1)

    def check(self) -> None:
        """Assert that one serial order explains all that was read, and has the deposits in their real order."""
        assert self.queue.dead_letters() == []
        graph: TopologicalSorter[object] = TopologicalSorter()
        successors: dict[tuple[str, int], int] = {}
        observers: dict[tuple[str, int], list[object]] = {}

        def add(actor: object, account: str, seen: int, added: int) -> None:
            observers.setdefault((account, seen), []).append(actor)
            graph.add(actor, (account, seen))
            if added:
                assert (account, seen) not in successors, "an update was lost"
                successors[account, seen] = seen + added
                graph.add(actor, ("readers of", account, seen))
            else:
                graph.add(("readers of", account, seen), actor)

        records = self.db.get_many(f"seen:{number}" for number in range(len(self.orders)))
        for number, source, target, cents in map(dict.values, self.orders):
            seen = records[f"seen:{number}"]
            is_paid = seen[source] % CHANGE >= cents
            add(number, source, seen[source], is_paid * (CHANGE - cents))
            add(number, target, seen[target], is_paid * (CHANGE + cents))
        for number, (account, value) in enumerate(self.deposits):
            add(("deposit", number), account, value, DEPOSIT)
            graph.add(("deposit", number), ("deposit", number - 1))
        for account, final in self.db.get_many(self.accounts).items():
            value = OPENING_CENTS
            while value != final:
                if (account, value) not in successors:
                    assert account in self.uncertain, "nothing explains a change"
                    self.uncertain.remove(account)
                later = successors.pop((account, value), value + DEPOSIT)
                assert later // CHANGE == value // CHANGE + 1, "a balance is negative"
                graph.add((account, later), (account, value), *observers.pop((account, value), ()))
                value = later
            observers.pop((account, final), None)
        assert (observers, successors) == ({}, {}), "these values never existed"
        graph.prepare()  # raises CycleError


def pause(pid: int, seconds: float) -> None:
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    os.kill(pid, signal.SIGCONT)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("store", "accounts"), [("cluster", 20), ("cluster", 500), ("local", 20)])
def test_transfers_form_one_serial_order_while_workers_and_nodes_fail(
    store: str, accounts: int, full: bool, tmp_path: Path
) -> None:
    def last_process() -> int:
        return int(re.findall(r"\[(\d+)\] process ready", worker.log)[-1])

    def node() -> int:
        if cluster is None:
            return serving_node(tmp_path / "store")
        return cluster.pids[cluster.leader_of(bank.accounts[0])]

    def kill_worker_and_node() -> None:
        started_count = worker.log.count("process ready")
        os.kill(last_process(), KILL)
        if cluster is None:
            os.kill(node(), KILL)
        else:
            cluster.kill(name := cluster.leader_of_queue(bank.queue.name))
            cluster.start(name)
            cluster.wait_healthy()
        worker.wait_for("process ready", started_count + 1)

    if not full and (store, accounts) != ("cluster", 20):
        pytest.skip("only with --full")
    total, processes, pause_s = (20_000, 4, 3.0) if full else (1_500, 2, 0.3)
    faults: list[Callable[[], None]] = [
        *(lambda: pause(last_process(), pause_s), lambda: pause(node(), pause_s), kill_worker_and_node)
    ] * (3 if full else 1)
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(nodes=3, data_dir=True)) if store == "cluster" else None
        url = f"gimmal://{cluster.seeds if cluster else tmp_path / 'store'}"
        bank, is_over = Bank(stack, url, accounts, total), threading.Event()
        flags = "--only=transfer", f"--processes={processes}", "--quiet"
        worker = stack.enter_context(Worker(tmp_path, url, readers.__name__, *flags))
        worker.wait_for("process ready", processes)
        bank.queue.resume()
        began, threads = time.monotonic(), stack.enter_context(ThreadPoolExecutor())
        writer = threads.submit(bank.deposit_until, is_over, 5 if full else PATIENCE_S)
        stack.callback(is_over.set)
        bank.wait_for_share(0.2)
        calm_s, waits_s = time.monotonic() - began, bank.waits_s.copy() or [0.0]
        print(f"\n{store}, {accounts} accounts, no fault: {0.2 * total / calm_s:.0f} jobs/s; {len(waits_s)} deposits")
        print(f"the outside writer waits {1000 * median(waits_s):.0f} ms, and at most {1000 * max(waits_s):.0f} ms")
        assert bank.uncertain == []
        for number, fault in enumerate(faults):
            bank.wait_for_share(0.2 + 0.6 * number / len(faults))
            print(f"fault {number + 1} after {time.monotonic() - began:.0f} s and {ended(readers.transfer)} jobs")
            fault()
        bank.wait_for_share(1)
        is_over.set()
        writer.result()
        print(f"all jobs have ended after {time.monotonic() - began:.0f} s: {bank.queue.stats()}")
        bank.check()


def test_wide_batches_commit_in_a_store_that_refuses_all_other_writers(tmp_path: Path) -> None:
    with ExitStack() as stack:
        url = f"gimmal://{stack.enter_context(LocalCluster(nodes=1, partitions=64, max_memory='4mb')).seeds}"
        bank, numbers = Bank(stack, url, 200, 600), count()
        worker = stack.enter_context(Worker(tmp_path, url, readers.__name__, "--only=transfer", "--quiet"))
        worker.wait_for("process ready")
        for size in (100_000, 2_000, 1):
            with suppress(gimmal.OutOfMemory):
                while True:
                    bank.db.set(f"ballast:{next(numbers)}", bytes(size))
        bank.queue.resume()
        bank.wait_for_share(1)
        print(bank.queue.stats())
        bank.check()


@pytest.mark.parametrize(
    ("name", "event"),
    [("draw", event) for event in ("is slow", "hangs", "has a checkpoint")]
    + [("draw_async", event) for event in ("exits", "hangs")],
)
def test_a_second_run_is_an_ordinary_one_but_fails_only_with_its_batch(
    name: str, event: str, gimmal_store: str, tmp_path: Path
) -> None:
    """Each job has one attempt, so a counted failure would make it dead."""

    def draw_some() -> bool:
        ids = job.queue.produce_many([{"events": [one]} for one in ["returns"] * 40 + [event] * 2])
        tickets.extend(job.result(one, 2 * PATIENCE_S) for one in ids)
        return f"second run {event}" in worker.log

    job, tickets = getattr(readers, name), list[int]()
    with Worker(tmp_path, gimmal_store, readers.__name__, f"--only={name}", "--quiet") as worker:
        wait_until(draw_some, "a second run has met the event", 4 * PATIENCE_S)
        assert sorted(tickets) == list(range(1, readers.app.db.get("tickets") + 1))
        assert ("second run exceeded the time limit of 4 s" in worker.log) == (event == "hangs")
