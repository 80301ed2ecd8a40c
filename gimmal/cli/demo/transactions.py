"""The transaction chapter of `gimmal demo`: transfers from a queue, while a worker and a node are killed.

As a program, this module is the worker. Its argument is the list of seeds.
"""

import sys
import tempfile
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from gimmal.cli.demo.report import Report
from gimmal.client.deliveries import Message
from gimmal.client.sync.client import Client, connect
from gimmal.client.sync.transaction import Transaction
from gimmal.testing import LocalCluster, TransactionLedger
from gimmal.testing.processes import ProcessGroup

_TIMEOUT_S: Final = 30.0
_LEASE_S: Final = 1.0
_MAX_ATTEMPTS: Final = 100
_ACCOUNTS: Final = tuple(f"account:{number}" for number in range(20))
_BALANCE: Final = 1_000
_TRANSFERS: Final = 120
_BEFORE_KILL: Final = 30
_WORKERS: Final = 2


def _pay(message: Message, tx: Transaction) -> None:
    number, source, target, amount = message.payload
    tx.set(source, tx.get(source) - amount)
    tx.incr(target, amount)
    tx.produce("receipts", number)
    tx.ack(message)


def _work(seeds: str) -> None:
    with connect(seeds, timeout=_TIMEOUT_S) as db:
        db.queue("transfers").start_consumer(
            None, lambda message: db.transact(partial(_pay, message)), pass_message=True
        )
        threading.Event().wait()


def transfers(report: Report, cluster: LocalCluster) -> None:
    """Let worker processes execute transfers, kill one of them and a node, and check every balance."""
    with cluster.connect(timeout=_TIMEOUT_S) as db, closing(ProcessGroup(Path(tempfile.mkdtemp()))) as group:
        queue = db.queue("transfers", lease=_LEASE_S, backoff=0, max_attempts=_MAX_ATTEMPTS)
        ledger = _order_transfers(db)
        report.say(f"{len(_ACCOUNTS)} accounts have {_BALANCE:,} each; produced {_TRANSFERS} transfers between them")
        report.say("each is one transaction: change two accounts, produce a receipt, acknowledge the message")
        workers = [group.start_module([__name__, cluster.seeds], group.directory / "log") for _ in range(_WORKERS)]
        report.check_becomes(
            f"{_WORKERS} worker processes have completed the first {_BEFORE_KILL}",
            _BEFORE_KILL,
            lambda: min(queue.stats()["completed"], _BEFORE_KILL),
        )
        leader = cluster.leader_of_queue("transfers")
        workers[0].kill()
        cluster.restart(leader)
        report.say(f"kill -9 a worker, and {leader}, the leader of the queue; starting {leader} again")
        report.check_becomes(
            f"all {_TRANSFERS} transfers are completed", _TRANSFERS, lambda: queue.stats()["completed"]
        )
        balances, receipts = db.get_many(_ACCOUNTS), _receipts(db)
        total = _BALANCE * len(_ACCOUNTS)
        report.check(f"the sum of all accounts is exactly {total:,}", total, sum(balances.values()))
        report.check("each transfer has one receipt", list(range(_TRANSFERS)), sorted(receipts))
        report.check("every balance is right", (), ledger.check(balances, receipts).wrong_values)
        cluster.wait_healthy()
        report.check_becomes(
            "every partition has three in-sync replicas again",
            {len(cluster.names)},
            lambda: {len(partition.in_sync) for partition in db.cluster().partitions},
        )


def _order_transfers(db: Client) -> TransactionLedger:
    balances, rng = dict.fromkeys(_ACCOUNTS, _BALANCE), Random()  # noqa: S311 - no secret
    ledger, orders = TransactionLedger(balances), []
    for number in range(_TRANSFERS):
        (source, target), amount = rng.sample(_ACCOUNTS, 2), rng.randint(1, 50)
        ledger.begin(number, {source: -amount, target: amount})
        orders.append((number, source, target, amount))
    db.set_many(balances)
    db.queue("transfers").produce_many(orders)
    return ledger


def _receipts(db: Client) -> list[int]:
    queue, receipts = db.queue("receipts"), list[int]()
    while len(receipts) < _TRANSFERS and (messages := queue.consume_many(2 * _TRANSFERS, timeout=_TIMEOUT_S)):
        receipts += [message.payload for message in messages]
    return receipts


if __name__ == "__main__":
    _work(sys.argv[1])
