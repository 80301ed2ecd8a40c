"""The table of the README names the right winner, and its columns run the builds that they claim."""

import os

import pytest

from benchmarks.harness.metrics import Round
from benchmarks.summary.__main__ import cells
from benchmarks.summary.rows import COMPILED, IN_README, PEER, ROWS, SOURCE, WORKLOADS, check_build
from gimmal.wire import codec


@pytest.mark.parametrize("name", WORKLOADS)
def test_a_loss_is_bold_for_rates_and_for_times(name: str) -> None:
    operations = {PEER: 100, SOURCE: 50, COMPILED: 300}
    *_, source, compiled = cells(name, {column: [Round(each, 1.0, 0.0, [])] for column, each in operations.items()})
    assert source.endswith(", 2.0\N{MULTIPLICATION SIGN} slower**")
    assert compiled.endswith(", 3.0\N{MULTIPLICATION SIGN} faster" if WORKLOADS[name].claims_lead else "300/s")


def test_a_difference_within_the_noise_names_no_winner() -> None:
    operations = {PEER: 100, SOURCE: 85, COMPILED: 119}
    line = cells("get-200", {column: [Round(each, 1.0, 0.0, [])] for column, each in operations.items()})
    assert line[2:] == ["85/s, about equal", "119/s, about equal"]


def test_a_time_near_that_of_the_peer_is_a_tie_or_a_small_loss() -> None:
    elapsed_s = {PEER: 0.100, SOURCE: 0.140, COMPILED: 0.098}
    line = cells("get", {column: [Round(1_000, each, 0.0, [])] for column, each in elapsed_s.items()})
    assert line[2:] == ["**140 \N{MICRO SIGN}s, 1.4\N{MULTIPLICATION SIGN} slower**", "98 \N{MICRO SIGN}s, about equal"]


@pytest.mark.parametrize("name", ["worker", "pay-distinct", "pay-read"])
def test_a_lead_that_depends_on_the_machine_has_no_factor(name: str) -> None:
    operations = {PEER: 100, SOURCE: 700, COMPILED: 800}
    line = cells(name, {column: [Round(each, 1.0, 0.0, [])] for column, each in operations.items()})
    assert line[2:] == ["700/s", "800/s"]


def test_each_row_has_its_peer() -> None:
    for name, workload in WORKLOADS.items():
        assert workload.peer in [system.name for system in ROWS[name].systems]


def test_the_readme_keeps_the_losses_of_single_calls() -> None:
    assert {"get", "set", "processes-mix", "transaction-3"} <= set(IN_README) <= set(WORKLOADS)


def test_all_rows_with_200_tasks_face_the_same_client() -> None:
    assert {workload.peer for name, workload in WORKLOADS.items() if ROWS[name].load.tasks == 200} == {"glide"}


def test_a_process_with_the_other_build_is_refused() -> None:
    own, other = (SOURCE, COMPILED) if codec.__file__.endswith(".py") else (COMPILED, SOURCE)
    check_build([os.getpid()], own)
    with pytest.raises(ChildProcessError):
        check_build([os.getpid()], other)
