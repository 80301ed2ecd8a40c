"""The rules by which the router wakes a component, shown with components that know nothing about waking."""

from collections.abc import Callable
from math import inf
from typing import Any

import pytest

from gimmal.node.clients import Caller
from gimmal.node.leader.component import Component, Runs, Write
from gimmal.node.leader.leadership import Leadership, Ticket
from gimmal.node.leader.router import Router
from gimmal.replication.replica import Replica
from gimmal.store import keys as kv
from gimmal.store.cache import KEPT_PERCENT
from gimmal.types import Command, Operation
from tests import doc_pages
from tests.harness.cluster import plane_turns
from tests.harness.cluster.data_planes import DataPlanes, incr, new_core, set_
from tests.unit.node.leader import test_wakeups
from tests.unit.node.leader.test_wakeups import HOME, cluster, wait


class Alarm(Component):
    """Rings a tenth of a second after `start`, and counts its turns."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.rings_at_s = inf
        self.has_rung = False
        self.ticks = 0

    def start(self) -> None:
        self.rings_at_s = self.leadership.now.seconds + 0.1

    def next_deadline(self) -> float:
        return self.rings_at_s

    def tick(self) -> None:
        self.ticks += 1
        if self.rings_at_s <= self.leadership.now.seconds:
            self.rings_at_s, self.has_rung = inf, True


class Follower(Alarm):
    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.follows = [kv.SET]

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        self.start()


class Executor(Alarm):
    def execute(self, replica: Replica, caller: Caller, operation: Operation) -> None:
        self.start()


class Preparer(Alarm):
    """Starts when a write that it has prepared has committed."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.prepares = [kv.SET]
        self._is_waiting = False

    def on_proposed(self, write: Write) -> None:
        self._is_waiting = True

    def after_commits(self) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self.start()


class Starter(Component):
    """Calls another component for each SET."""

    def __init__(self, leadership: Leadership, start: Callable[[], None]) -> None:
        super().__init__(leadership)
        self.follows = [kv.SET]
        self.start = start

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        self.start()


class Relay(Component):
    """Passes a call on to the component that it has got."""

    def __init__(self, leadership: Leadership, alarm: Alarm) -> None:
        super().__init__(leadership)
        self._alarm = alarm

    def start(self) -> None:
        self._alarm.start()


class Proposer(Follower):
    """Proposes an INCR for each SET, and starts when the ticket of that INCR hears of its commit."""

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        self.leadership.propose(partition, incr(b"k"), _StartTicket(self))


class _StartTicket(Ticket):
    def __init__(self, alarm: Alarm) -> None:
        self._alarm = alarm

    def on_committed(self, leadership: Leadership, partition: int, command: Command | None, result: Any) -> None:
        self._alarm.start()


class RareProposer(Alarm):
    """Proposes an INCR when it begins to lead, or when a connection ends. The commit of that INCR starts it."""

    def on_led(self, partition: int) -> None:
        self.on_connection_ended(b"")

    def on_connection_ended(self, peer: bytes) -> None:
        self.leadership.propose(HOME, incr(b"k"), _StartTicket(self))


class Poller(Alarm):
    """Starts when a replica on its node has the key, whichever node leads."""

    def is_polling(self) -> bool:
        return self.rings_at_s == inf and not self.has_rung

    def tick(self) -> None:
        if self.is_polling() and b"k" in self.leadership.replica_manager.replicas[HOME].engine.keys.records:
            self.start()
        super().tick()


def fall_asleep(planes: DataPlanes) -> None:
    """Give each node a turn, because a new component is awake until then."""
    for plane in planes.planes.values():
        plane.wake_all()
    planes.flush()


def rings_after(planes: DataPlanes, alarm: Alarm, command: Command) -> bool:
    fall_asleep(planes)
    planes.send("n1", command)
    wait(planes, 0.2)
    return alarm.has_rung


@pytest.mark.parametrize("kind", [Follower, Preparer, Proposer])
def test_a_component_wakes_for_the_entries_that_concern_it(kind: type[Alarm]) -> None:
    planes = cluster()
    assert rings_after(planes, planes["n1"].serving.components.add(kind), set_(b"k"))


@pytest.mark.parametrize("event", ["on_led", "on_connection_ended"])
def test_a_component_wakes_for_an_entry_that_it_has_proposed_at_a_rare_event(event: str) -> None:
    planes = cluster()
    plane = planes["n1"]
    alarm = plane.serving.components.add(RareProposer)
    plane.serving.components.add(Alarm)  # so that another component was called last
    fall_asleep(planes)
    if event == "on_led":
        plane.wake_all()
        plane.serving.stop_serving(HOME)
        plane.serving.serve(plane.serving.replica_manager.replicas[HOME])
    else:
        plane.on_connection_ended(b"client", planes.instant())
    planes.end_turn("n1")
    wait(planes, 0.2)
    assert alarm.has_rung


def test_a_component_wakes_for_a_command_that_it_executes() -> None:
    planes = cluster()
    components = planes["n1"].serving.components
    alarm = components.executors[KEPT_PERCENT] = components.add(Executor)  # in place of the real one
    alarm.executes = {KEPT_PERCENT: Runs.AT_ONCE}
    assert rings_after(planes, alarm, (KEPT_PERCENT, b"k"))


def test_a_component_wakes_with_those_that_use_it_even_through_a_third() -> None:
    planes = cluster()
    components = planes["n1"].serving.components
    alarm = components.add(Alarm)
    components.add(Starter, components.add(Relay, alarm).start)
    assert rings_after(planes, alarm, set_(b"k"))


def test_a_component_that_polls_stays_awake_on_a_follower() -> None:
    planes = cluster()
    assert rings_after(planes, planes["n2"].serving.components.add(Poller), set_(b"k"))


def test_a_component_sleeps_through_the_commands_and_deadlines_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plane_turns, "overslept", lambda plane: [])  # it would call `tick`
    planes = cluster()
    components = planes["n1"].serving.components
    alarm, other = components.add(Alarm), components.add(Follower)
    assert rings_after(planes, other, set_(b"k"))
    assert alarm.ticks == 1, "a new component is awake for one turn"


def test_a_step_of_the_clock_brings_the_deadlines_of_sleeping_components_forward() -> None:
    planes = cluster()
    planes.call("n1", set_(b"k", ttl_ms=900))
    planes["n1"].clock.raise_to(planes.instant().unix_ms + 800)
    planes.end_turn("n1")
    wait(planes, 0.2)
    assert test_wakeups.entries(planes) == 0


def test_the_harness_finds_a_component_that_sleeps_with_work() -> None:
    planes = cluster()
    alarm = planes["n1"].serving.components.add(Alarm)
    fall_asleep(planes)
    alarm.start()
    with pytest.raises(AssertionError, match="Alarm sleeps"):
        plane_turns.end_turn(planes["n1"], planes.instant())


@pytest.mark.source_only
def test_no_component_gets_only_a_part_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """The router recognises a component and its methods. With one of its fields, a caller would not wake it."""
    add, owners = Router.add, dict[int, str]()

    def add_and_check(router: Router, kind: Any, *arguments: Any) -> Any:
        for argument in arguments:
            owner = owners.get(id(getattr(argument, "__self__", argument)))
            assert owner is None, f"{kind.__name__} gets a part of {owner}: pass the whole component"
        component = add(router, kind, *arguments)
        parts = [part for part in vars(component).values() if type(part).__module__.startswith("gimmal.node")]
        owners.update((id(part), kind.__name__) for part in parts if not any(part is one for one in arguments))
        return component

    monkeypatch.setattr(Router, "add", add_and_check)
    new_core()


def test_the_example_of_the_documentation_passes_its_test() -> None:
    page = (doc_pages.ROOT / "docs/contributing/adding-a-component.md").read_text(encoding="utf-8")
    module, _, test = (block.text for block in doc_pages.blocks_of(page) if block.tag == "text")
    names: dict[str, Any] = {}
    exec(module, names)

    def cluster_with_example() -> DataPlanes:
        planes = cluster()
        components = planes["n1"].serving.components
        if all(type(one).__name__ != "QuietPartitions" for one in components.all):  # a reader may have added it
            components.add(names["QuietPartitions"])
        fall_asleep(planes)
        return planes

    harness = {"cluster": cluster_with_example, "needs": lambda kind: lambda test: test()}
    exec(test, names | vars(test_wakeups) | harness)
