"""The world runs turns like the real event loop, and toy clusters recover from faults."""

from collections import Counter
from dataclasses import dataclass, field, replace
from random import Random

import pytest

from gimmal.cluster.raft import Save
from gimmal.types import Instant
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import Heartbeat, PeerMessage
from tests.sim.cluster import world as worlds
from tests.sim.cluster.checks.fake_node import unregistered_node
from tests.sim.cluster.checks.replica_checks import ReplicaChecks
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.host import Host, Settings
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import draw_plan
from tests.sim.cluster.simulation import Simulation
from tests.sim.cluster.subject import Inspector
from tests.sim.cluster.toy_core import ToyTurn, start_toy
from tests.sim.cluster.world import World
from tests.sim.violation import Violation

pytestmark = pytest.mark.source_only

OTHER = "other.sim:7701"


@dataclass
class RecordingCore(ToyTurn):
    """A core that records its calls. It requests a tick every second, and writes `to_save`."""

    journal: bytes
    calls: list[str] = field(default_factory=list)
    to_save: list[bytes] = field(default_factory=list)
    to_send: list[PeerMessage] = field(default_factory=list)
    deadline: float = float("inf")
    fails: bool = False

    def receive(self, peer: bytes, message: Message, now: Instant) -> None:
        self.calls.append(f"receive from {peer.decode()}")

    def receive_from_node(self, message: PeerMessage, now: Instant) -> None:
        self.calls.append(f"receive {message.sender}")

    def on_unreachable(self, address: str, now: Instant) -> None:
        self.calls.append(f"lost {address}")

    def on_refused(self, address: str, now: Instant) -> None:
        self.calls.append(f"refused {address}")

    def on_subscription(self, event: bytes) -> None:
        self.calls.append(f"subscription {event!r}")

    def tick(self, now: Instant) -> bool:
        assert not self.fails, "broken"
        self.calls.append(f"tick {now.seconds:.3f}")
        self.deadline = now.seconds + 1.0
        return True

    def next_deadline(self) -> float:
        return self.deadline

    def unsaved(self) -> Save | None:
        return Save(self.to_save[0], replaces=False) if self.to_save else None

    def on_saved(self, now: Instant) -> None:
        self.calls.append(f"saved {self.to_save.pop(0).decode()}")

    def drain(self) -> list[tuple[bytes, Message]]:
        return []

    def drain_for_subscribers(self) -> list[tuple[bytes, Message]]:
        return []

    def drain_for_nodes(self) -> list[tuple[str, PeerMessage]]:
        messages, self.to_send = self.to_send, []
        self.calls += ["send"] * len(messages)
        return [(OTHER, message) for message in messages]

    def log_lines(self) -> list[tuple[str, str]]:
        return []


def start_recording_core(host: Host, journal: bytes, rng: Random, now: Instant) -> tuple[RecordingCore, Inspector]:
    return RecordingCore(journal), unregistered_node(host.name)


def heartbeat(sender: str = "n1", number: int = 1) -> Heartbeat:
    return Heartbeat(b"", 0, 0, 0, sender, number)


class Harness:
    """A world with two machines; tests observe the first one."""

    def __init__(self, *, is_durable: bool = True, rate: float = 1.0) -> None:
        self.world = World(1, NetworkConditions(delay_least_s=0.001, delay_mean_s=1e-9), start_recording_core)
        self.host, self.other = (
            Host(Settings(name, f"{name}.sim:7701", (), 0, is_durable), HostClock(0.0, 0, rate))
            for name in ("n1", "other")
        )
        for host in (self.host, self.other):
            self.world.attach(host)
        self.world.start(self.host)
        self.world.run(0.5)
        self.core.calls.clear()

    @property
    def core(self) -> RecordingCore:
        assert isinstance(self.host.core, RecordingCore)
        return self.host.core

    def arrive(self, *numbers: int) -> None:
        for number in numbers:
            self.world.network.send(self.other, self.host.address, heartbeat("other", number), self.world.now)


def test_a_turn_is_receive_tick_save_send() -> None:
    harness = Harness()
    harness.core.to_save, harness.core.to_send = [b"one", b"two"], [heartbeat()]
    harness.arrive(1, 2)
    harness.world.run(0.6)
    assert harness.core.calls[:6] == ["receive other", "receive other", "tick 0.501", "saved one", "saved two", "send"]
    assert harness.host.disk is not None
    assert harness.host.disk.read() == b"onetwo"


def test_timers_follow_the_clock_of_their_host() -> None:
    harness = Harness(rate=1.02)
    harness.world.run(3.0)
    assert harness.core.calls == ["tick 1.000", "tick 2.000", "tick 3.000"]


def test_a_paused_process_receives_its_messages_when_it_resumes() -> None:
    harness = Harness()
    harness.world.pause(harness.host, 5.0)
    harness.arrive(1)
    harness.world.run(3.0)
    harness.arrive(2)
    harness.world.run(5.4)
    assert harness.core.calls == []
    harness.world.run(5.6)
    assert harness.core.calls == ["receive other", "receive other", "tick 5.500"]


CRASHES = {
    worlds.BEFORE_WRITE: ({b""}, 0),
    worlds.BEFORE_SYNC: ({b"", b"o", b"on", b"one"}, 0),
    worlds.BEFORE_SEND: ({b"one"}, 0),
    worlds.WHILE_SENDING: ({b"one"}, 1),
}


@pytest.mark.parametrize("point", worlds.CRASH_POINTS)
def test_a_process_crashes_at_its_crash_point(point: str) -> None:
    kept, sent_most = CRASHES[point]
    harness = Harness()
    harness.host.crash_point = point
    harness.core.to_save, harness.core.to_send = [b"one"], [heartbeat(), heartbeat()]
    harness.arrive(1)
    harness.world.run(0.7)
    assert not harness.host.is_up
    assert harness.world.network.sent - 1 <= sent_most
    harness.world.start(harness.host)
    assert harness.core.journal in kept


def test_a_crash_point_is_ignored_if_the_budget_forbids_the_crash() -> None:
    harness = Harness()
    harness.world.may_crash = lambda host: False
    harness.host.crash_point = worlds.BEFORE_SYNC
    harness.core.to_save = [b"one"]
    harness.arrive(1)
    harness.world.run(0.7)
    assert harness.host.is_up


def test_a_message_to_a_crashed_process_can_be_refused() -> None:
    harness = Harness()
    harness.core.to_send = [heartbeat()]
    harness.arrive(1)
    harness.world.run(0.7)
    assert f"refused {OTHER}" in harness.core.calls


def test_a_message_to_a_crashed_process_can_end_the_connection() -> None:
    harness = Harness()
    harness.world.network.conditions = replace(harness.world.network.conditions, refusal=1e-9)
    harness.core.to_send = [heartbeat()]
    harness.arrive(1)
    harness.world.run(0.7)
    assert f"lost {OTHER}" in harness.core.calls


def test_an_exception_in_a_node_is_a_violation() -> None:
    harness = Harness()
    harness.core.fails = True
    with pytest.raises(Violation, match=r"no error in a node: n1 at .*broken"):
        harness.world.run(5.0)


def test_a_node_that_requests_ticks_in_a_loop_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worlds, "TURNS_MAX", 1000)
    harness = Harness()
    monkeypatch.setattr(RecordingCore, "next_deadline", lambda self: 0.0)
    with pytest.raises(Violation, match="bounded work"):
        harness.world.run(60.0)


@pytest.mark.slow
def test_toy_clusters_recover_from_all_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaChecks, "unmet_conditions", lambda self, table: [])  # they do not rebalance
    counts: Counter[str] = Counter()
    for seed in range(1, 31):
        # Without the half-healed phase: a cluster with a fixed leader has no majority that could keep it.
        plan = replace(draw_plan(seed), half_heal_s=0.0, batches=0, may_lose=True, power_losses=0.0)
        counts += Simulation(plan, start_toy).run()
    for name in ("crashes", "restarts", "partitions", "one_way_partitions", "pauses", "clogs", "fences", "unfences"):
        assert counts[name], f"{name} never occurred"


def test_a_toy_node_without_a_journal_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.sim.cluster.toy_core.ToyCore.unsaved", lambda self: None)
    assert any(_violated(seed) == "one cluster per bootstrap" for seed in range(1, 31))


def _violated(seed: int) -> str:
    try:
        Simulation(
            replace(draw_plan(seed), half_heal_s=0.0, batches=0, may_lose=True, power_losses=0.0), start_toy
        ).run()
    except Violation as violation:
        return violation.check
    return ""
