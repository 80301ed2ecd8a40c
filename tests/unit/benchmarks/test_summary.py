"""The table of the README names the right winner, and its columns run the builds that they claim."""

import os
import subprocess
from pathlib import Path

import pytest

from benchmarks.harness.metrics import Round
from benchmarks.pages import section_of
from benchmarks.summary import __main__ as summary, writes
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
    assert {"get", "set", "synced-set", "processes-mix", "transaction-3"} <= set(IN_README) <= set(WORKLOADS)


def test_all_rows_with_200_tasks_face_the_same_client() -> None:
    assert len({workload.peer for name, workload in WORKLOADS.items() if ROWS[name].load.tasks == 200}) == 1


def test_a_process_with_the_other_build_is_refused() -> None:
    own, other = (SOURCE, COMPILED) if codec.__file__.endswith(".py") else (COMPILED, SOURCE)
    check_build([os.getpid()], own)
    with pytest.raises(ChildProcessError):
        check_build([os.getpid()], other)


def test_a_process_without_a_client_belongs_to_both_builds() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as supervisor:
        check_build([supervisor.pid], SOURCE)
        check_build([supervisor.pid], COMPILED)


def test_a_partial_run_keeps_the_other_rows_and_names_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    readme, page = tmp_path / "readme", tmp_path / "page"
    for path in readme, page:
        path.write_text("<!-- summary: begin --><!-- summary: end -->")
    monkeypatch.setattr(summary, "PERFORMANCE", page)
    monkeypatch.setattr(summary, "ROWS_BY_PAGE", {readme: ("set", "get"), page: tuple(WORKLOADS)})
    everything = {name: [workload.title, "1", "2", "3"] for name, workload in WORKLOADS.items()}
    summary.write_rows(everything, "First.")
    summary.write_rows({"set": [WORKLOADS["set"].title, "4", "5", "6"]}, "Second.")
    table, *origins = section_of(readme, "summary")
    assert table.splitlines()[2:] == [
        "| one read at a time | 1 | 2 | 3 |",
        "| one replicated write at a time | 4 | 5 | 6 |",
    ]
    assert origins == ["First.", "From a later run: *one replicated write at a time*. Second."]
    summary.write_rows(everything, "Third.")
    assert section_of(readme, "summary")[1:] == ["Third."]


def test_the_floor_is_a_time_relative_to_that_of_redis() -> None:
    results = {system: [Round(1_000, 0.2 * number, 0.0, [])] for number, system in enumerate(writes.ON_LOOPBACK, 1)}
    assert "| ZeroMQ alone | 400 \N{MICRO SIGN}s | 2.00 |" in writes.floor_table(results).splitlines()


@pytest.mark.parametrize("round_trip_s", [0.00002, 0.002])
def test_a_table_is_refused_if_one_system_had_another_round_trip(round_trip_s: float) -> None:
    usual = {"etcd": [Round(1, 1.0, 0.0, [], gauge=0.00055)]}
    assert "0.55 ms" in writes.describe_round_trips(usual)
    with pytest.raises(writes.WrongRoundTripError):
        writes.describe_round_trips(usual, {SOURCE: [Round(1, 1.0, 0.0, [], gauge=round_trip_s)]})
