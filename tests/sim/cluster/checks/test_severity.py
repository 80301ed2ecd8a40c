"""Only a blocking violation fails a run of new seeds. The others are printed and counted."""

from collections import Counter
from dataclasses import replace

import pytest

from tests.sim.cluster.limits.cache_workload import MAKES_ROOM
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import short_plan
from tests.sim.cluster.simulation import Simulation
from tests.sim.cluster.timing.slow_nodes import FAST_WRITES
from tests.sim.schedules import Schedules
from tests.sim.trace import Trace
from tests.sim.violation import RECOVERY, Violation, require


@pytest.mark.parametrize(
    ("check", "is_ordinary", "blocks"),
    [
        ("nothing is lost", False, True),
        ("no error in a node", False, True),
        ("calls end", False, True),
        ("a check that nobody has classified", False, True),
        (RECOVERY, True, True),
        (RECOVERY, False, False),
        (FAST_WRITES, True, False),
    ],
)
def test_a_run_stops_and_fails_only_if_a_violation_blocks(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], check: str, is_ordinary: bool, blocks: bool
) -> None:
    def play(seed: int, *_: object) -> Counter[str]:
        simulation = Simulation(replace(short_plan(seed), is_ordinary=is_ordinary), start_node)
        simulation.world.plan(0.0, lambda: require(False, check, "injected"))
        return simulation.run() if seed == 2 else Counter()

    monkeypatch.setattr(Schedules, "run_many", lambda schedules, seeds: map(schedules.run_one, seeds))
    monkeypatch.setattr("sys.argv", ["sim", "--seeds", "3"])
    assert Schedules("sim", play, Trace).main("", {}) == blocks
    first, *_, last = capsys.readouterr().out.splitlines()
    if blocks:
        assert first == f"blocking: seed 2 violates {check}: injected"
        assert last == "seeds 1 to 2: 1 violated, 1 blocking, 0 not blocking"
    else:
        assert first == f"not blocking: seed 2 violates {check}: injected"
        assert last == "seeds 1 to 3: 1 violated, 0 blocking, 1 not blocking"


@pytest.mark.slow
@pytest.mark.parametrize("recovers", [True, False])
def test_a_call_that_hangs_blocks_in_any_cluster(monkeypatch: pytest.MonkeyPatch, recovers: bool) -> None:
    simulation = Simulation(short_plan(1), start_node)
    monkeypatch.setattr(simulation.workload, "_start", lambda *_: None)
    if not recovers:
        monkeypatch.setattr(simulation.shutdowns, "unfinished", lambda: ["a node never exits"])
    with pytest.raises(Violation, match="calls end") as caught:
        simulation.run()
    assert caught.value.is_blocking


@pytest.mark.slow
def test_a_lost_partition_that_serves_blocks_in_any_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = Simulation(short_plan(1), start_node)
    monkeypatch.setattr(simulation, "_lost_epochs", lambda: {0: 1})
    with pytest.raises(Violation, match="a lost partition serves nothing") as caught:
        simulation.run()
    assert caught.value.is_blocking


@pytest.mark.slow
@pytest.mark.parametrize("differs", [True, False])
def test_violations_that_do_not_block_hide_no_other(monkeypatch: pytest.MonkeyPatch, differs: bool) -> None:
    simulation = Simulation(short_plan(1), start_node)
    world = simulation.world
    world.plan(1.0, lambda: world.report(Violation(MAKES_ROOM, "injected")))
    monkeypatch.setattr(simulation.times, "disagreements", lambda: ["injected"])
    if differs:
        monkeypatch.setattr(world.checks.replicas, "differences", lambda *_: require(False, "equal states", "injected"))
    with pytest.raises(Violation, match="equal states" if differs else MAKES_ROOM) as caught:
        simulation.run()
    assert (caught.value.is_blocking, len(world.tolerated)) == (differs, 2)
