"""Clients increment shared counters while messages are lost, delayed, refused and duplicated, and leaders change.

Acknowledged increments are applied exactly once, refused ones are not applied, and each call ends once, before its
deadline. Afterwards all clients work normally.
"""

import random
from collections import Counter

import pytest

from gimmal.errors import GimmalError, OperationTimeout, Unavailable
from gimmal.wire.messages import Message, Refusal, Request
from tests.harness.cluster.fake_network import DROP, Outcome
from tests.harness.cluster.replicated_network import Trio

SEEDS = ["h1:1", "h2:1", "h3:1"]


class Storm:
    """Random faults from one seed, while clients increment shared counters."""

    KEYS = tuple(f"key{i}" for i in range(12))

    def __init__(self, seed: int, *, doubles: bool) -> None:
        self.rng = rng = random.Random(seed)
        self.trio = Trio(seed)
        self.clients = [self.trio.connect(SEEDS) for _ in range(2)]
        self.is_over = False
        self.drop, self.slow = rng.choice((0.0, 0.05, 0.3)), rng.choice((0.0, 0.1, 0.5))
        self.double = rng.choice((0.05, 0.3)) if doubles else 0.0
        self.full = rng.choice((0.0, 0.1, 0.5))
        self.trio.fate = self.fate
        self.trio.refuse = self.refuse
        self.calls: list[tuple[str, Outcome]] = []

    def fate(self, address: str, message: Message) -> float | None:
        if self.is_over:
            return 0.001
        if self.rng.random() < self.drop:
            return DROP
        if isinstance(message, Request) and self.rng.random() < self.double:
            self.trio.post(self.rng.uniform(0, 2), lambda: self.repeat(address, message))
        return self.rng.uniform(0.0, 3.0) if self.rng.random() < self.slow else self.rng.uniform(0.0, 0.01)

    def repeat(self, address: str, message: Message) -> None:
        """Deliver an earlier message to a node again."""
        core = self.trio.cores[address]
        for client in self.clients:
            if (address, message) in client.requests:
                core.receive(client.identity, message, self.trio.instant())
                self.trio.settle(address, core)

    def refuse(self, number: int) -> Refusal | None:
        if self.is_over or self.rng.random() >= self.full:
            return None
        return self.rng.choice((Refusal.OVERLOADED, Refusal.MOVED, Refusal.NOT_ENOUGH_REPLICAS))

    def step(self) -> None:
        rng, trio = self.rng, self.trio
        for _ in range(rng.randint(0, 8)):
            key = rng.choice(self.KEYS)
            self.calls.append((key, rng.choice(self.clients).incr(key, rng.uniform(0.01, 5.0))))
        if rng.random() < 0.1:
            trio.disconnected ^= {rng.choice(SEEDS)}
        if rng.random() < 0.15:
            leaders = {trio.partition(key): rng.choice(("n1", "n2", "n3")) for key in rng.sample(self.KEYS, 5)}
            newer = trio.with_leaders(leaders)
            first = rng.choice(("n1", "n2", "n3"))
            trio.become(newer, (first,))
            trio.post(rng.uniform(0, 1.0), lambda: trio.become(newer))
        if rng.random() < 0.05:
            client = rng.choice(self.clients)
            for address, message in client.core.drain():  # a full socket
                client.core.on_blocked(address, message)
        if rng.random() < 0.02:
            trio.close_sessions(rng.choice(self.KEYS))
        trio.run(rng.uniform(0.0, 0.2))

    def end_well(self) -> None:
        self.is_over = True
        self.trio.disconnected = set()
        self.trio.become(self.trio.with_leaders({}))
        self.trio.run(12.0)


@pytest.mark.slow
@pytest.mark.parametrize("doubles", [False, True])
@pytest.mark.parametrize("seed", range(40))
def test_acknowledged_increments_are_applied_exactly_once(seed: int, *, doubles: bool) -> None:
    storm = Storm(seed, doubles=doubles)
    for _ in range(60):
        storm.step()
    storm.end_well()
    unknown: Counter[str] = Counter()
    results: dict[str, list[int]] = {key: [] for key in Storm.KEYS}
    for key, outcome in storm.calls:
        assert len(outcome.ended_at) == 1
        assert outcome.ended_at[0] <= outcome.started_at + outcome.call.timeout + 1e-6
        try:
            results[key].append(outcome.result())
        except OperationTimeout as error:
            unknown[key] += error.maybe_applied
        except Unavailable:
            unknown[key] += doubles  # the first copy may be refused; the real transport duplicates nothing
    assert sum(map(len, results.values())) > 0, f"seed {seed}"
    for key, values in results.items():
        assert len(set(values)) == len(values), f"seed {seed}, {key}: two increments have the same result"
        count = storm.trio.value(key)
        assert len(values) <= count <= len(values) + unknown[key], f"seed {seed}, {key}"
        assert max(values, default=0) <= count
    for client in storm.clients:
        again = client.incr("after the storm")
        storm.trio.run(5.0)
        assert again.result() > 0
        assert not client.core.has_in_flight()


@pytest.mark.slow
def test_the_random_faults_cause_each_outcome() -> None:
    kinds: Counter[str] = Counter()
    for seed in range(12):
        storm = Storm(seed, doubles=False)
        for _ in range(40):
            storm.step()
        storm.end_well()
        for _, outcome in storm.calls:
            try:
                outcome.result()
                kinds["result"] += 1
            except GimmalError as error:
                kinds[f"{type(error).__name__} {getattr(error, 'maybe_applied', '')}"] += 1
        for client in storm.clients:
            kinds.update(name for name in ("resent_writes", "sessions_expired") if client.core.counters[name])
    unavailable = {"NoRoute ", "Overloaded ", "NotEnoughReplicas "}
    timeouts = {"OperationTimeout True", "OperationTimeout False"}
    assert set(kinds) == {"result", "resent_writes", "sessions_expired"} | unavailable | timeouts, kinds
