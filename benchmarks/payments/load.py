"""A backlog of payments, and the check that each one was booked exactly once."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, TypedDict

from benchmarks.harness.rows import Counted, Session, WrongReplyError

PROCESSES = 2
THREADS = 4
_OPENING_CENTS = 10**9


class Payment(TypedDict):
    """The arguments of a job."""

    payer: str
    payee: str
    cents: int


class Bank(Protocol):
    """The accounts, the queue and the worker processes of one system."""

    pids: list[int]
    backend_pids: list[int]  # PostgreSQL has a process for each connection

    def fill(self, balances: Mapping[str, int], payments: Sequence[Payment]) -> None:
        """Set the balances and enqueue the payments, while the workers rest."""

    def work(self) -> None:
        """Let the workers run until all payments are committed."""

    def balances(self, accounts: list[str]) -> Mapping[str, int]:
        """Return the balances of these accounts."""


@dataclass
class Payments(Counted):
    """With `is_hot`, all payments are between the same two accounts. Otherwise each has two of its own."""

    is_hot: bool = False
    length = 3.0
    count_min, count_max = 200, 10_000

    async def open(self, session: Session) -> None:
        """Start the workers, which count as clients."""
        self._bank: Bank = await session.connect()
        self.client_pids, self.backend_pids = self._bank.pids, self._bank.backend_pids

    async def set_up(self, total: int) -> None:
        """Open the accounts, and enqueue the payments."""
        numbers = [0] * total if self.is_hot else range(total)
        payments = [Payment(payer=f"payer:{number}", payee=f"payee:{number}", cents=30) for number in numbers]
        self._expected = {name: _OPENING_CENTS for each in payments for name in (each["payer"], each["payee"])}
        self._bank.fill(self._expected, payments)
        for payment in payments:
            self._expected[payment["payer"]] -= payment["cents"]
            self._expected[payment["payee"]] += payment["cents"]

    async def work(self, total: int) -> None:
        """Have the payments booked."""
        self._bank.work()

    async def verify(self) -> None:
        """Check every balance."""
        if (balances := self._bank.balances(list(self._expected))) != self._expected:
            raise WrongReplyError("the balances", balances, self._expected)
