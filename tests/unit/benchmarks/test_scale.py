"""The scaling experiment finds its cgroups, doubts a bad run, and counts the messages of a write."""

from pathlib import Path

import pytest

from benchmarks.harness.metrics import Round
from benchmarks.pages import without_targets
from benchmarks.scale.__main__ import write_page
from benchmarks.scale.cgroups import Controller, NoLimitsError, Share, find_controller
from benchmarks.scale.messages import Writers, followers_per_leader, messages_per_write, start_cluster
from benchmarks.scale.moves import judge
from benchmarks.scale.own_cores import own_cores
from benchmarks.scale.throughput import SHARE, report


def controller_of(directory: Path, groups: str, *mounts: tuple[str, Path, str, str]) -> Controller:
    """Return the controller of a process with these mounts: (root, mount point, file system, options)."""
    lines = (f"30 24 0:26 {root} {at} rw shared:4 - {kind} cgroup rw,{options}\n" for root, at, kind, options in mounts)
    (directory / "mountinfo").write_text("".join(lines))
    (directory / "cgroup").write_text(groups)
    return find_controller(directory)


@pytest.mark.parametrize(("root", "home"), [("/", "cpu/docker/a"), ("/docker/a", "cpu")])
def test_version_1_has_its_groups_below_the_own_one(tmp_path: Path, root: str, home: str) -> None:
    controller = controller_of(
        tmp_path,
        "3:cpuset:/\n2:cpu,cpuacct:/docker/a\n0::/\n",
        ("/", tmp_path / "unified", "cgroup2", "nsdelegate"),
        ("/", tmp_path / "cpuset", "cgroup", "cpuset"),
        (root, tmp_path / "cpu", "cgroup", "cpu,cpuacct"),
    )
    assert controller == (1, tmp_path / home, tmp_path / home)
    assert controller.settings(Share(3, 25)) == {"cpu.cfs_quota_us": "3", "cpu.cfs_period_us": "25"}


def test_version_2_has_them_below_the_nearest_group_that_enables_the_controller(tmp_path: Path) -> None:
    def find(**enabled: str) -> Controller:
        for group, name in (("", "root"), ("user", "user"), ("user/shell", "shell")):
            (tmp_path / group).mkdir(exist_ok=True)
            (tmp_path / group / "cgroup.subtree_control").write_text(enabled.get(name, ""))
        return controller_of(tmp_path, "0::/user/shell\n", ("/", tmp_path, "cgroup2", "nsdelegate"))

    assert find(root="cpu io", user="cpu memory") == (2, tmp_path / "user/shell", tmp_path / "user")
    assert find(root="cpu io", user="cpuset").parent == tmp_path
    assert find(root="cpu").settings(Share(3, 25)) == {"cpu.max": "3 25"}
    with pytest.raises(NoLimitsError, match="subtree_control"):
        find(root="memory")


def test_without_a_mounted_controller_there_are_no_limits(tmp_path: Path) -> None:
    with pytest.raises(NoLimitsError, match="mounted"):
        controller_of(tmp_path, "0::/\n", ("/", tmp_path, "tmpfs", "mode=755"))


def rounds(operations: int, *, used: float = 1.0, changes: int = 0) -> list[Round]:
    return [Round(operations, 1.0, 0.1, [used * SHARE.cores] * 3, gauge=changes)]


def test_a_valid_run_is_judged_by_the_ratio_of_its_clusters() -> None:
    text = report({3: rounds(1_000), 9: rounds(2_500)})
    assert "**Measured:** 9 nodes serve 2.50 times" in text
    assert "is met." in text
    assert "Not valid" not in text
    assert "MISSED" in report({3: rounds(1_000), 9: rounds(2_000)})


@pytest.mark.parametrize(
    ("nine", "reason"), [(rounds(2_500, changes=2), "a node was fenced"), (rounds(2_500, used=0.7), "the clients")]
)
def test_a_run_with_a_fence_or_another_bottleneck_says_so(nine: list[Round], reason: str) -> None:
    text = report({3: rounds(1_000), 9: nine})
    assert f"**Not valid for 9 nodes:** {reason}" in text
    assert "is not judged." in text


def test_a_run_on_a_busy_machine_says_so() -> None:
    text = report({3: rounds(1_000), 9: rounds(2_500)}, busy=0.5)
    assert "**Not valid:** other work used 50% of the machine" in text
    assert "is not judged." in text


def test_a_run_without_limits_says_why_and_predicts_from_cpu_time() -> None:
    text = report({3: rounds(1_000), 9: rounds(1_000, used=0.5)}, "no right")
    assert text.startswith("**Predicted, not measured:** this run could not limit the nodes (no right).")
    assert "would serve 2.00 times" in text
    assert "target" not in text.lower()


def test_only_a_valid_run_changes_the_page_and_its_chart(tmp_path: Path) -> None:
    page, image = tmp_path / "explanation" / "scaling.md", tmp_path / "images" / "scaling-throughput.svg"
    page.parent.mkdir()
    image.parent.mkdir()
    page.write_text("<!-- throughput: begin -->old<!-- throughput: end -->")
    (tmp_path / image.name).touch()
    by_size = {3: rounds(1_000), 9: rounds(2_500)}
    for text in (report(by_size, busy=0.5), report(by_size, "no right"), report(by_size | {6: rounds(9, changes=1)})):
        with pytest.raises(SystemExit):
            write_page({"throughput": text}, tmp_path, tmp_path)
    assert ("old" in page.read_text(), image.exists()) == (True, False)
    write_page({"throughput": report(by_size)}, tmp_path, tmp_path)
    assert ("2.50 times" in page.read_text(), image.exists()) == (True, True)


def test_the_targets_of_moves_leave_out_the_lost_node() -> None:
    rows = [
        {"seconds": "25", "p50, ms": "2.0", "p99, ms": p99, "longest call, ms": longest}
        for p99, longest in (("10", "20"), ("40", "90"), ("70", "80"), ("900", "999"))
    ]
    assert "up to 35 times the steady p50, and the longest call 45 times" in judge(rows)
    assert "at most 30 times is **MISSED**" in judge(rows)
    assert "at most 60 times is met" in judge(rows)
    assert "the drain is met" in judge(rows)


@pytest.mark.slow
def test_nodes_with_cores_of_their_own_join_and_are_drained() -> None:
    assert "| two nodes are drained |" in own_cores(values=0)


def test_a_page_gets_the_measurements_of_a_report_without_its_targets() -> None:
    text = without_targets(report({3: rounds(1_000), 9: rounds(2_500)}))
    assert "2.50 times" in text
    assert "target" not in text.lower()
    faults = "| fault | target | met? | lost |\n| --- | ---: | ---: | ---: |\n| kill | < 2 s | met | 0 |"
    assert without_targets(faults) == "| fault | lost |\n| --- | ---: |\n| kill | 0 |"


@pytest.mark.slow
def test_a_single_write_takes_two_appends_and_two_acks_and_busy_processes_share_them() -> None:
    simulation = start_cluster(3)
    assert followers_per_leader(simulation) == 2
    assert 4 <= messages_per_write(simulation, Writers("serial", 0.1)) < 4.5
    assert messages_per_write(simulation, Writers("busy", 0.02, per_node=16)) < 2
