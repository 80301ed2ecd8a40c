"""The interface of a leader's components: what the handler calls, in which order, and what it never does."""

import ast
from math import inf
from typing import Any

import pytest

from gimmal.node.data.watches import Watches
from gimmal.node.leader.component import Component, Write
from gimmal.node.leader.leadership import Leadership, Ticket
from gimmal.node.leader.timers import Timers
from gimmal.store import keys as kv
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS, Kind
from gimmal.wire.messages import Refusal
from tests.compiled import ROOT
from tests.harness.cluster.data_planes import DataPlanes, home, set_

HOME = home(set_(b"k"))
INCR = kv.incr_command(b"k", 1)
ALONE_OR_REPLICATED = pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")], ids=["alone", "replicated"])


class Counting(Component):
    """Increments a key half a second after each SET of it."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.follows = [kv.SET]
        self._timers: Timers[int] = Timers()

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        self._timers.set(partition, self.leadership.now.seconds + 0.5)

    def next_deadline(self) -> float:
        return self._timers.next_at

    def tick(self) -> None:
        for partition, _ in self._timers.take_due(self.leadership.now.seconds):
            self.leadership.propose(partition, INCR)


class Recording(Component):
    """Records its calls for the partition `HOME`."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.prepares = self.follows = [kv.SET]
        self.calls: list[str] = []

    def on_led(self, partition: int) -> None:
        if partition == HOME:
            self.calls.append("on_led")

    def on_not_led(self, partition: int) -> None:
        if partition == HOME:
            self.calls.append("on_not_led")

    def prepare(self, write: Write) -> bool:
        self.calls.append("prepare")
        return True

    def on_proposed(self, write: Write) -> None:
        self.calls.append("on_proposed" if write.replica.commit < write.replica.log.last else "applied too early")

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        self.calls.append("on_committed")


def ready(*names: str) -> DataPlanes:
    planes = DataPlanes(*names)
    planes.run(0.2)
    return planes


def recording(planes: DataPlanes) -> Recording:
    serving = planes["n1"].serving
    return serving.components.add(Recording)


def counter(planes: DataPlanes) -> int:
    """Return the value of the key, by a write that does not change it."""
    (value,) = planes.call("n1", kv.incr_command(b"k", 0))
    return int(value)


@ALONE_OR_REPLICATED
def test_a_component_with_a_timer_takes_one_class_and_one_line(names: tuple[str, ...]) -> None:
    planes = ready(*names)
    serving = planes["n1"].serving
    serving.components.add(Counting)
    planes.call("n1", set_(b"k"))
    due_s = planes.now + 0.5
    planes.run(0.4)
    assert planes["n1"].next_deadline() == due_s
    assert counter(planes) == 1
    planes.run(0.2)
    assert counter(planes) == 2


@ALONE_OR_REPLICATED
def test_a_write_is_prepared_then_proposed_then_committed(names: tuple[str, ...]) -> None:
    planes = ready(*names)
    component = recording(planes)
    assert planes.call("n1", set_(b"k"), INCR) == [True, 2]
    assert component.calls == ["prepare", "on_proposed", "on_committed"]


@pytest.mark.slow
@ALONE_OR_REPLICATED
def test_a_long_chain_of_commits_needs_no_recursion(names: tuple[str, ...]) -> None:
    """Each commit causes the next proposal, more often than the interpreter allows nested calls."""

    class Chain(Ticket):
        def on_committed(self, leadership: Leadership, partition: int, command: Command | None, result: Any) -> None:
            if result < 1_200:
                leadership.propose(partition, INCR, self)

    planes = ready(*names)
    planes["n1"].serving.leadership.propose(HOME, INCR, Chain())
    planes.call("n1", set_(b"other"))
    assert counter(planes) == 1_200


@ALONE_OR_REPLICATED
def test_components_start_again_in_each_epoch(names: tuple[str, ...]) -> None:
    """That includes a single replica, whose new epoch is ready at once."""
    planes = ready(*names)
    component = recording(planes)
    planes.change(leader="n1")
    planes.adopt()
    planes.settle()
    assert component.calls == ["on_not_led", "on_led"]


def test_a_write_is_undecided_if_its_leader_is_replaced_before_the_commit() -> None:
    planes = ready()
    component = recording(planes)
    (number,) = planes.send("n1", set_(b"k"))
    planes.change(leader="n2")
    planes.adopt("n1")
    assert planes.replies[number] == Refusal.UNDECIDED
    assert component.calls == ["prepare", "on_proposed", "on_not_led"]


def test_an_idle_component_asks_for_no_turn() -> None:
    assert {component.next_deadline() for component in ready()["n1"].serving.components.all} == {inf}


def test_two_components_cannot_execute_one_command() -> None:
    serving = ready()["n1"].serving
    with pytest.raises(AssertionError, match="two components execute 'watch'"):
        serving.components.add(Watches)


def test_a_node_does_not_start_if_no_component_executes_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(COMMANDS[kv.GET], "kind", Kind.ON_LEADER)
    with pytest.raises(AssertionError, match="no component executes 'get'"):
        DataPlanes()


def test_the_handler_names_no_command() -> None:
    """It gets each code from the registration of a component. So it needs nothing of the store but one type."""
    source = (ROOT / "gimmal/node/data/handler.py").read_text(encoding="utf-8")
    imports = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)]
    from_store = [alias.name for node in imports if str(node.module).startswith("gimmal.store") for alias in node.names]
    assert from_store == ["Refused"]
