"""A test checker for the atomicity of transactions that add amounts to keys, such as transfers between accounts.

Each transaction leaves a receipt: a message or a key of its own. The receipts say which transactions were applied, also
those without a known outcome. The final values then have to be exact. The ledger is thread-safe.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, replace
from threading import Lock
from typing import Any

from gimmal.errors import InvalidArgument
from gimmal.testing.checkers.ledgers import raise_for


@dataclass(frozen=True)
class TransactionResult:
    """The result of `TransactionLedger.check`. `applied` is the number of transactions that have left a receipt.

    - `lost`: transactions that committed but left no receipt.
    - `duplicates`: transactions that left several receipts.
    - `phantoms`: receipts of transactions that failed or never began.
    - `acknowledged_twice`: messages that were acknowledged by more than one applied transaction.
    - `wrong_values`: keys whose final value does not follow from the applied writes, each as (key, final value,
      minimum, maximum).
    - `wrong_totals`: reads that saw a wrong sum, each as (total that was read, correct total).
    - `backwards`: reads that saw counters go backwards, each as (lowest correct value, first value, second value).
    """

    applied: int = 0
    lost: tuple[Hashable, ...] = ()
    duplicates: tuple[Hashable, ...] = ()
    phantoms: tuple[Hashable, ...] = ()
    acknowledged_twice: tuple[Hashable, ...] = ()
    wrong_values: tuple[tuple[Hashable, int, int, int], ...] = ()
    wrong_totals: tuple[tuple[int, int], ...] = ()
    backwards: tuple[tuple[int, int, int], ...] = ()

    def raise_if_wrong(self) -> None:
        """Fail the test if the check has found a violation.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            "the results do not fit the recorded transactions",
            {
                "committed, and without a receipt": self.lost,
                "applied more than once": self.duplicates,
                "applied after an error, or never begun": self.phantoms,
                "messages that several transactions have acknowledged": self.acknowledged_twice,
                "wrong values (key, value, minimum, maximum)": self.wrong_values,
                "reads of a part of a transaction (total, correct total)": self.wrong_totals,
                "later reads with a lower value (at least, first, second)": self.backwards,
            },
        )


@dataclass(slots=True)
class _Transaction:
    amounts: Mapping[Hashable, int]
    message: Hashable | None
    has_committed: bool | None = None  # None: unknown


class TransactionLedger:
    """Checks that transactions are applied completely and only once, and that no read sees half of one.

    It is for transactions that add amounts to keys, such as transfers between accounts. Have each one also leave a
    receipt, which is a message or a key of its own. The receipts show which transactions were applied, even those for
    which you could record neither `committed` nor `failed`. Each key begins with its value in `start`, or 0.

    Example:
        ```python
        from gimmal.testing import TransactionLedger

        ledger = TransactionLedger()
        ledger.begin("rent", {"ada": -700, "bob": 700})
        with db.transaction() as tx:
            tx.decr("ada", 700)
            tx.incr("bob", 700)
            tx.produce("receipts", "rent")
        ledger.committed("rent")
        receipts = [message.payload for message in db.queue("receipts").consume_many(10)]
        ledger.check(db.get_many(ledger.keys), receipts).raise_if_wrong()
        ```
    """

    def __init__(self, start: Mapping[Any, int] | None = None) -> None:
        self._lock = Lock()
        self._transactions: dict[Hashable, _Transaction] = {}
        # The range of each key without the transactions. Both have every key.
        self._least: Counter[Hashable] = Counter(start or {})
        self._most: Counter[Hashable] = Counter(start or {})
        self._confirmed: Counter[Hashable] = Counter(start or {})
        self._wrong_totals: list[tuple[int, int]] = []
        self._backwards: list[tuple[int, int, int]] = []

    @property
    def keys(self) -> list[Any]:
        """The keys whose final values `check` needs."""
        with self._lock:
            return list(self._least)

    def begin(self, transaction: Hashable, amounts: Mapping[Any, int], *, message: Hashable | None = None) -> None:
        """Record a transaction before its commit: what it adds to each key, and the message that it acknowledges.

        Raises:
            InvalidArgument: another transaction has the same name.
        """
        with self._lock:
            if transaction in self._transactions:
                raise InvalidArgument(f"transaction {transaction!r} has begun already: give each one its own name")
            self._transactions[transaction] = _Transaction(dict(amounts), message)
            self._least.update(dict.fromkeys(amounts, 0))
            self._most.update(dict.fromkeys(amounts, 0))

    def committed(self, transaction: Hashable) -> None:
        """Record that the commit of a transaction has returned.

        Raises:
            InvalidArgument: it has not begun, or has an outcome already.
        """
        with self._lock:
            self._confirmed.update(self._end(transaction, has_committed=True).amounts)

    def failed(self, transaction: Hashable) -> None:
        """Record an error which says that nothing was applied.

        Raises:
            InvalidArgument: the transaction has not begun, or has an outcome already.
        """
        with self._lock:
            self._end(transaction, has_committed=False)

    def _end(self, transaction: Hashable, *, has_committed: bool) -> _Transaction:
        found = self._transactions.get(transaction)
        if found is None or found.has_committed is not None:
            raise InvalidArgument(f"transaction {transaction!r} has not begun, or has an outcome already")
        found.has_committed = has_committed
        return found

    def incremented(self, key: Hashable, amount: int = 1, *, is_certain: bool = True) -> None:
        """Record an increment outside a transaction. Without `is_certain`, its outcome is unknown."""
        with self._lock:
            self._least[key] += amount if is_certain else min(0, amount)
            self._most[key] += amount if is_certain else max(0, amount)

    def confirmed(self, key: Hashable) -> int:
        """Return the value of a key after the transactions that are `committed` so far."""
        with self._lock:
            return self._confirmed[key]

    def read_total(self, values: Iterable[int], total: int) -> None:
        """Record values that one transaction has read and committed. All transactions keep their sum at `total`."""
        if (found := sum(values)) != total:
            with self._lock:
                self._wrong_totals.append((found, total))

    def read_rising(self, first: int, second: int, *, at_least: int = 0) -> None:
        """Record two reads, one after the other, of counters that each transaction raises together.

        `at_least` is a value from before the first read: that of `confirmed`, or of an earlier read.
        """
        if not at_least <= first <= second:
            with self._lock:
                self._backwards.append((at_least, first, second))

    def check_reads(self) -> TransactionResult:
        """Check only the reads so far. Transactions may still run."""
        with self._lock:
            return TransactionResult(wrong_totals=tuple(self._wrong_totals), backwards=tuple(self._backwards))

    def check(self, values: Mapping[Any, int], receipts: Iterable[Hashable]) -> TransactionResult:
        """Check the reads, and a state: its values of `keys`, and the name of the transaction of each receipt.

        A key that `values` lacks counts as 0.
        """
        reads, counts = self.check_reads(), Counter(receipts)
        with self._lock:
            begun, added = self._transactions, Counter[Hashable]()
            applied = {name: one for name, one in begun.items() if name in counts}
            for name, one in applied.items():
                added.update({key: amount * counts[name] for key, amount in one.amounts.items()})
            messages = Counter(one.message for one in applied.values() if one.message is not None)
            ranges = [(key, least + added[key], self._most[key] + added[key]) for key, least in self._least.items()]
            return replace(
                reads,
                applied=len(applied),
                lost=tuple(name for name, one in begun.items() if one.has_committed and name not in counts),
                duplicates=tuple(name for name, count in counts.items() if count > 1),
                phantoms=tuple(name for name in counts if name not in begun or begun[name].has_committed is False),
                acknowledged_twice=tuple(message for message, count in messages.items() if count > 1),
                wrong_values=tuple(
                    (key, value, least, most)
                    for key, least, most in ranges
                    if not least <= (value := values.get(key, 0)) <= most
                ),
            )
