"""`gimmal status`, once and with `--watch`, for given cluster tables and replies of nodes."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from gimmal.admin import report as status_requests
from gimmal.admin.report import _with_time_bounds
from gimmal.cli import app, main
from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo
from gimmal.cluster.table import Addresses
from gimmal.version import OLDEST_LEVEL

Facts = dict[str, int | str]


def node(name: str, state: str = "alive", role: str = "") -> NodeInfo:
    addresses = {"default": Addresses(f"{name}:1", f"{name}:3")}
    return NodeInfo(name, addresses, state, int(name[1:]), role, "", 1, 2, partitions_held=4, partitions_in_sync=4)


CLIENT_MEMORY = {
    "unread_bytes": 10,
    "consume_bytes": 20,
    "delayed_bytes": 30,
    "subscription_bytes": 40,
    "backlog_bytes": 50,
}
PARTITIONS = (PartitionInfo("n1", ("n1",), ("n1",)),) * 4
DISK: dict[str, int | str] = {
    "fsync": "always",
    "disk_bytes": 3 << 20,
    "disk_free_bytes": 5 << 30,
    "disk_write_us": 400,
    "disk_write_us_max": 12_000,
}
CLUSTER = Cluster(
    "c0" * 16, 7, ("n1", "n2"), (node("n1", role="voter"), node("n2", role="voter"), node("n3")), PARTITIONS
)


def status_of(name: str, **changes: int | str) -> Facts:
    known: Facts = {
        "name": name,
        "state": "serving",
        "why": "",
        "cluster": CLUSTER.id,
        "incarnation": int(name[1:]),
        "table_version": 7,
        "meta_role": "leader" if name == "n1" else "voter" if name == "n2" else "learner",
        "entries": 1_234,
        "memory_bytes": 2048,
        "operations": 5,
        "connections": 12,
        "uptime_s": 60,
        "subscriptions": 3,
        "slow_subscribers": 1,
        "clock_offset_ms": 2,
        "storage": "memory",
        "version": "1.2.3",
        "protocol": 3,
        **CLIENT_MEMORY,
    }
    return known | changes


class Nodes:
    """The nodes: the status reply and the cluster table of each, by address."""

    def __init__(self) -> None:
        self.statuses: dict[str, Facts] = {f"{name}:1": status_of(name) for name in ("n1", "n2", "n3")}
        self.clusters: dict[str, Cluster] = {}
        self.polls = 0
        self.until: Callable[[int], bool] = lambda polls: polls >= 3

    def ask(self, addresses: list[str], timeout: float) -> dict[str, Facts]:
        return {address: self.statuses[address] for address in addresses if address in self.statuses}

    def fetch(self, address: str, timeout: float) -> Cluster:
        return self.clusters.get(address, CLUSTER)

    def sleep(self, seconds: float) -> None:
        self.polls += 1
        if self.until(self.polls):
            raise KeyboardInterrupt


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes()
    monkeypatch.setenv("GIMMAL_URL", "n1:1")
    monkeypatch.setattr(status_requests, "_fetch_status", nodes.ask)
    monkeypatch.setattr(status_requests, "fetch_cluster", nodes.fetch)
    monkeypatch.setattr("time.sleep", nodes.sleep)
    return nodes


def shown(capsys: pytest.CaptureFixture[str], *words: str) -> Any:
    main(["status", "--json", *words])
    return json.loads(capsys.readouterr().out)


def test_kept_data_is_a_warning_and_a_full_cache_is_not(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    both = {"max_memory_bytes": 1_000, "kept_key_bytes": 100}
    nodes.statuses["n1:1"] = status_of("n1", cache_bytes=850, queue_bytes=50, kept_percent=15, **both)
    nodes.statuses["n2:1"] = status_of("n2", cache_bytes=0, queue_bytes=700, kept_percent=80, **both)
    main(["status"])
    text = capsys.readouterr().out
    assert "n1: 850 B of cache, 100 B of kept keys, 50 B in queues; kept data takes 15 % of the limit" in text
    assert [line[:2] for line in text.splitlines() if "is short of memory" in line] == ["n2"]


def process_of(name: str, resident_mib: int, limit_mib: int, kind: str, max_memory_mib: int) -> Facts:
    sizes = {"resident_bytes": resident_mib << 20, "process_limit_bytes": limit_mib << 20}
    return status_of(name, process_limit_kind=kind, max_memory_bytes=max_memory_mib << 20, **sizes)


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_a_process_is_shown_beside_its_limit(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr("gimmal.cli.admin.status._fetch_read_problems", lambda *_: {})
    nodes.statuses["n1:1"] = process_of("n1", 2_100, 3_072, "container", 1_024)
    nodes.statuses["n2:1"] = process_of("n2", 1_990, 2_048, "container", 1_024)
    nodes.statuses["n3:1"] = status_of("n3", max_memory_bytes=1 << 30)  # of 0.7.0, or on macOS
    main([command])
    lines = [line for line in capsys.readouterr().out.splitlines() if "process" in line]
    assert lines == [
        "n1: the process takes 2.1 GiB, 68 % of the 3.0 GiB of its container",
        "n2: the process takes 1.9 GiB, 97 % of the 2.0 GiB of its container",
        (
            "n2 is close to the memory limit of its process: it takes 1.9 GiB, 97 % of the 2.0 GiB of its container. "
            "Backups can fail, and the system may kill it. Give it 3.0 GiB or lower max_memory to 682mb, and "
            "restart the nodes one at a time. See docs/how-to/memory.md#watch-the-process"
        ),
    ]


@pytest.mark.parametrize(
    ("kind", "max_memory_mib", "advice"),
    [("machine", 0, "may kill it. Set max_memory to 1024mb"), ("assumed", 1_024, "can fail. Restart the nodes")],
)
def test_the_way_out_fits_the_limit_of_a_process(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], kind: str, max_memory_mib: int, advice: str
) -> None:
    nodes.statuses["n1:1"] = process_of("n1", 2_900, 3_072, kind, max_memory_mib)
    assert [advice in note for note in shown(capsys)["notes"]] == [True]


def test_each_node_is_a_line_with_its_state_and_role(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    del nodes.statuses["n3:1"]
    nodes.statuses["n2:1"] = status_of("n2", state="joining", why="n2 is not registered", table_version=6)
    assert main(["status"]) == 0
    heading, *rows, why, last = capsys.readouterr().out.splitlines()
    assert [heading, *rows] == [
        "node  client address  state        leads  in sync   keys   memory",
        "n1    n1:1            serving          2      4/4  1,234  2.0 KiB",
        "n2    n2:1            joining          2      4/4  1,234  2.0 KiB",
        "n3    n3:1            unreachable      2      4/4      -        -",
    ]
    assert why == "n2: n2 is not registered"
    assert last == f"cluster {CLUSTER.id}, 3 nodes, 4 partitions"

    assert main(["status", "--wide"]) == 0
    wide_heading, *wide_rows, _, last = capsys.readouterr().out.splitlines()
    assert [wide.removeprefix(row) for wide, row in zip([wide_heading, *wide_rows], [heading, *rows], strict=True)] == [
        "  operations  connections  latency  CPU wait  meta group  incarnation  table  version  protocol",
        "           5           12        -         -  leader                1      7    1.2.3         3",
        "           5           12        -         -  voter                 2      6    1.2.3         3",
        "           -            -        -         -  none                  3      -        -         -",
    ]
    assert last == f"cluster {CLUSTER.id}, table version 7, 3 nodes, 4 partitions"


def test_partitions_without_leader_and_lost_partitions_are_counted(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    restarted = replace(PARTITIONS[1], has_lost_writes=True)
    waiting = PartitionInfo(None, ("n2",), (), returned=(("n2", 7),))
    partitions = (PARTITIONS[0], restarted, waiting, PartitionInfo(None, ("n3",), (), is_lost=True))
    nodes.clusters["n1:1"] = replace(CLUSTER, partitions=partitions)
    assert main(["status"]) == 1
    *_, summary, note = capsys.readouterr().out.splitlines()
    assert summary.endswith("4 partitions, 2 without a leader, 1 with lost writes, 1 lost: run gimmal recover")
    assert note.startswith(
        "1 partition without a leader (2): too few complete replicas are back: start the other nodes"
    )
    report = shown(capsys)
    assert (report["partitions"], report["partitions_without_leader"], report["partitions_lost"]) == (4, [2, 3], [3])
    assert report["partitions_with_lost_writes"] == [1]


def test_partitions_that_wait_name_the_nodes_that_were_not_started(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    waiting = PartitionInfo(None, ("n1", "n2", "n3"), (), eligible=("n2",), returned=(("n1", 7), ("n3", 7)))
    rows = tuple(replace(row, state="alive" if row.name == "n1" else "fenced") for row in CLUSTER.nodes)
    nodes.clusters["n1:1"] = replace(CLUSTER, nodes=rows, partitions=(waiting,))
    assert main(["status"]) == 1
    assert "too few complete replicas are back: start n2, n3 with the stored data" in capsys.readouterr().out


def test_the_json_output_has_the_same_content(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    report = shown(capsys)
    assert (report["cluster"], report["table_version"], report["voters"]) == (CLUSTER.id, 7, ["n1", "n2"])
    first = report["nodes"][0]
    assert first == {
        **dict.fromkeys(("max_memory_bytes", "cache_bytes", "kept_key_bytes", "queue_bytes", "kept_percent")),
        **dict.fromkeys(("resident_bytes", "process_limit_bytes", "process_limit_kind")),
        "name": "n1",
        "state": "serving",
        "why": "",
        "addresses": {"default": {"client": "n1:1", "pubsub": "n1:3"}},
        "incarnation": 1,
        "role": "leader",
        "version": "1.2.3",
        "protocol": 3,
        "partitions_led": 2,
        "partitions_held": 4,
        "partitions_in_sync": 4,
        "weight": 1,
        "max_feature_level": OLDEST_LEVEL,
        "table_version": 7,
        "entries": 1_234,
        "memory_bytes": 2048,
        "operations": 5,
        "connections": 12,
        "uptime_s": 60,
        "subscriptions": 3,
        "slow_subscribers": 1,
        "clock_offset_ms": 2,
        "latency_us": None,
        "cpu_wait_percent": None,
        "storage": "memory",
        **dict.fromkeys(DISK),
        **CLIENT_MEMORY,
        **dict.fromkeys(("transactions_prepared", "transactions_oldest_s")),
    }


def test_prepared_transactions_are_shown_with_the_age_of_the_oldest(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, age_s in (("n2", 40), ("n3", 1)):
        nodes.statuses[f"{name}:1"] = status_of(name, transactions_prepared=2, transactions_oldest_s=age_s)
    assert main(["status", "--seeds", "n1:1"]) == 0
    assert "prepared transactions: 4, the oldest for 40 s" in capsys.readouterr().out


def test_the_disk_of_a_node_that_stores_its_data_is_shown(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    nodes.statuses["n3:1"] = status_of("n3", storage="disk", **DISK)
    assert shown(capsys)["nodes"][2].items() >= DISK.items()
    main(["status"])
    heading, first, _, third, _ = capsys.readouterr().out.splitlines()
    assert (heading[-9:], first[-9:], third[-9:]) == ("disk free", "        -", "  5.0 GiB")
    main(["status", "--wide"])
    text = "n3: 3.0 MiB on disk, 5.0 GiB free, fsync always, writes take 0.4 ms, at most 12.0 ms"
    assert text in capsys.readouterr().out.splitlines()
    nodes.statuses["n3:1"]["disk_refusal"] = "the disk is full"
    main(["status"])
    assert "n3: the disk is full" in capsys.readouterr().out.splitlines()


def test_a_wrong_clock_is_shown(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    nodes.statuses["n3:1"] = status_of("n3", clock_offset_ms=600_000)
    main(["status"])
    assert "n3: wall clock 600.0 s ahead of the time of the cluster" in capsys.readouterr().out.splitlines()


def test_a_node_whose_time_is_behind_is_shown(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    for name, time_ms, asked_at_s in (("n1", 90_000, 1.0), ("n2", 95_000, 6.5), ("n3", 75_000, 1.0)):
        nodes.statuses[f"{name}:1"] = _with_time_bounds(status_of(name, time_ms=time_ms), asked_at_s, asked_at_s + 0.1)
    main(["status"])
    lines = [line for line in capsys.readouterr().out.splitlines() if "its time" in line]
    assert lines == ["n3: its time for durations is 14.9 s behind that of n1"]


def test_the_role_of_a_node_without_reply_comes_from_the_table(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    del nodes.statuses["n2:1"], nodes.statuses["n3:1"]
    assert [row["role"] for row in shown(capsys)["nodes"]] == ["leader", "voter", "none"]


def test_a_fenced_node_without_a_reply_has_failed(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    for address in ("n1:1", "n2:1", "n3:1"):
        nodes.clusters[address] = replace(CLUSTER, nodes=(*CLUSTER.nodes[:2], node("n3", "fenced")))
    assert [row["state"] for row in shown(capsys)["nodes"]] == ["serving", "serving", "fenced"]
    nodes.statuses["n3:1"] = status_of("n3", state="loading")
    assert [row["state"] for row in shown(capsys)["nodes"]] == ["serving", "serving", "loading"]
    del nodes.statuses["n3:1"]
    assert [row["state"] for row in shown(capsys)["nodes"]] == ["serving", "serving", "down"]


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({"partitions_in_sync": 3}, "catching-up"),
        ({"weight": 0}, "draining"),
        ({"weight": 0, "partitions_held": 0, "role": "voter"}, "draining"),
        ({"weight": 0, "partitions_held": 0}, "drained"),
    ],
)
def test_the_state_of_a_serving_node_depends_on_its_replicas(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], changes: Any, state: str
) -> None:
    nodes.clusters["n1:1"] = replace(CLUSTER, nodes=(*CLUSTER.nodes[:2], replace(CLUSTER.nodes[2], **changes)))
    assert [row["state"] for row in shown(capsys)["nodes"]] == ["serving", "serving", state]


def test_the_reply_of_another_node_at_the_address_of_a_failed_one_is_ignored(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes.statuses["n3:1"] = status_of("n4")
    assert shown(capsys)["nodes"][2]["state"] == "unreachable"


def test_the_newest_table_of_all_nodes_is_shown(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    nodes.statuses["n3:1"] = status_of("n3", table_version=9)
    nodes.clusters["n3:1"] = replace(CLUSTER, table_version=9)
    assert shown(capsys)["table_version"] == 9


def test_without_a_cluster_each_node_shows_its_reason_for_waiting(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    waiting = status_of(
        "n1", state="founding", why="n1 waits for 2 more nodes", table_version=0, meta_role="none", cluster=""
    )
    nodes.statuses = {"n1:1": waiting | {"incarnation": 0}}
    assert main(["status", "--seeds", "n1:1,n2:1"]) == 1
    _, first, second, why, last = capsys.readouterr().out.splitlines()
    assert first.split()[:3] == ["n1", "n1:1", "founding"]
    assert second.split()[:3] == ["n2:1", "n2:1", "unreachable"]
    assert (why, last) == ("n1: n1 waits for 2 more nodes", "no cluster yet")
    report = shown(capsys)
    assert (report["cluster"], report["table_version"]) == (None, 0)
    assert (report["nodes"][0]["state"], report["nodes"][0]["why"]) == ("founding", "n1 waits for 2 more nodes")


def test_without_a_reply_the_command_fails(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    nodes.statuses = {}
    assert main(["status", "--timeout", "0.5"]) == 1
    assert capsys.readouterr().err.startswith("NoRoute: no cluster table from n1:1 within 0.5 s: no node replied")


def test_an_error_names_the_addresses_that_were_tried(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes.statuses = {}
    monkeypatch.delenv("GIMMAL_URL")
    monkeypatch.setattr(app, "_accepts_connections", lambda address: False)
    assert main(["status"]) == 1
    assert "from 127.0.0.1:7700, 127.0.0.1:7710, 127.0.0.1:7720 within 2 s" in capsys.readouterr().err


# -- live


def test_watch_as_json_prints_one_line_per_interval_until_it_is_interrupted(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    def until(polls: int) -> bool:
        if polls == 1:
            nodes.statuses = {}
        elif polls == 2:
            nodes.statuses = {"n3:1": status_of("n3")}  # the seed stays unreachable, and n3 is in the table now
        return polls == 3

    nodes.until = until
    assert main(["status", "--watch", "--json", "--interval", "0.5"]) == 0
    first, second, third = map(json.loads, capsys.readouterr().out.splitlines())
    assert [row["state"] for row in first["nodes"]] == ["serving"] * 3
    assert second["error"] == "NoRoute"
    assert [row["state"] for row in third["nodes"]] == ["unreachable", "unreachable", "serving"]


def test_watch_without_a_terminal_prints_one_table_after_the_other(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["status", "--watch"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len([line for line in lines if line.startswith("node ")]) == 3
    assert "\x1b" not in "".join(lines)


def test_watch_on_a_terminal_updates_one_table(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "160")
    assert main(["status", "--watch", "--wide"]) == 0
    output = capsys.readouterr().out
    assert "\x1b[?25l" in output  # the cursor is hidden meanwhile
    assert output.rstrip().endswith("\x1b[?25h")
    assert "leader" in output


def test_a_narrow_terminal_shows_fewer_columns_instead_of_truncated_ones(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "50")
    assert main(["status"]) == 0
    heading, *rows = capsys.readouterr().out.splitlines()[:4]
    assert re.sub(r"\x1b\[\d*m", "", heading).split() == [
        *("node", "client", "address", "state", "leads", "in", "sync")
    ]
    assert rows[0].split() == ["n1", "n1:1", "serving", "2", "4/4"]


@pytest.mark.parametrize("interval", ["0", "-1", "nan", "inf", "soon"])
def test_an_interval_is_a_number_of_seconds(interval: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", "--watch", "--interval", interval]) == 2
    assert "--interval" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_diverged_replicas_fail_the_checks(nodes: Nodes, capsys: pytest.CaptureFixture[str], command: str) -> None:
    nodes.statuses["n2:1"] = status_of("n2", diverged_partitions="partitions 0, 3")
    assert main([command]) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert "replicas diverged: the leaders lack confirmed writes of n2 in partitions 0, 3." in output
    assert "--from-data-dir" in output


def test_a_node_that_is_shut_out_fails_the_check(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status"]) == 0
    nodes.statuses["n2:1"] = status_of("n2", shut_out="node n3 at old:7701 is shut out")
    assert main(["status"]) == 1
    assert "node n3 at old:7701 is shut out" in capsys.readouterr().out


def test_a_node_of_another_cluster_is_reported_and_not_taken_for_a_member(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes.statuses["n1:1"] = status_of("n1", cluster="d0" * 16, table_version=99)
    nodes.clusters["n1:1"] = replace(CLUSTER, id="d0" * 16, table_version=99, nodes=CLUSTER.nodes[:1])
    assert main(["status", "--seeds", "n1:1,n2:1,n3:1", "--json"]) == 1
    report = json.loads(capsys.readouterr().out)
    assert (report["cluster"], report["nodes"][0]["state"]) == (CLUSTER.id, "unreachable")
    assert report["nodes_of_other_clusters"] == [{"name": "n1", "address": "n1:1", "cluster": "d0" * 16}]
    assert report["notes"][0].startswith("n1 at n1:1 belongs to another cluster")


def test_partitions_that_cannot_be_written_are_named(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    too_few = PartitionInfo("n1", ("n1", "n2", "n3"), ("n1",))
    nodes.clusters["n1:1"] = replace(CLUSTER, partitions=(*PARTITIONS[:3], too_few))
    nodes.statuses["n2:1"] = status_of("n2", stalled_partitions="partitions 0, 2")
    assert [text.partition(". ")[0] for text in shown(capsys)["notes"] if "written" in text] == [
        "partition 3 cannot be written: too few replicas are in sync",
        "partitions 0, 2 cannot be written: the leader n2 gets no reply from an in-sync follower",
    ]


@pytest.mark.parametrize(
    ("leader", "in_sync", "reason"),
    [
        (status_of("n2"), ("n2",), "too few replicas are in sync"),
        (status_of("n2", stalled_partitions="partition 3"), ("n2", "n3"), "gets no reply from an in-sync follower"),
        (status_of("n2", unleased_partitions="partition 3"), ("n2", "n3"), "has no lease"),
        (status_of("n2", disk_refusal="the disk is full"), ("n2", "n3"), "has a full disk"),
        (status_of("n2", time_ms=0), ("n2", "n3"), "waits for the time of the cluster"),
        (status_of("n2", incarnation=0), ("n2", "n3"), "does not reply"),
        ({}, ("n2", "n3"), "does not reply"),
    ],
)
def test_the_exit_status_is_1_while_a_partition_cannot_be_written(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], leader: Facts, in_sync: tuple[str, ...], reason: str
) -> None:
    partition = PartitionInfo("n2", ("n1", "n2", "n3"), in_sync)
    nodes.clusters["n1:1"] = replace(CLUSTER, partitions=(*PARTITIONS[:3], partition))
    nodes.statuses["n2:1"] = leader
    assert main(["status"]) == 1
    assert re.search(f"^partition 3 cannot be written.*{reason}", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.parametrize("ends", [1, 2])
def test_a_link_is_named_only_if_both_ends_find_it_poor(nodes: Nodes, ends: int) -> None:
    nodes.statuses["n1:1"]["slow_links"] = "n2,n3"
    nodes.statuses["n3:1"]["broken_links"] = "n1" if ends == 2 else "n11"
    assert len(status_requests.fetch_report(("n1:1",), 1.0).poor_links) == ends - 1


@pytest.mark.parametrize(
    ("percent", "mean_us", "said"),
    [(3, 40, "check the network"), (60, 900, "n3 waits for a core (60 %"), (8, 12_000, "12.0 ms each time")],
)
def test_a_slow_link_is_blamed_on_the_network_or_on_the_cpu(nodes: Nodes, percent: int, mean_us: int, said: str):
    nodes.statuses["n1:1"] |= {"slow_links": "n3", "cpu_wait_percent": 0, "cpu_wait_us": 5}
    nodes.statuses["n3:1"] |= {"slow_links": "n1", "cpu_wait_percent": percent, "cpu_wait_us": mean_us}
    (line,) = status_requests.fetch_report(("n1:1",), 1.0).poor_links
    assert said in line
    assert ("network" in line) is (percent == 3)


def test_a_starved_node_is_named_without_another_symptom(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    nodes.statuses["n2:1"] |= {"cpu_wait_percent": 90, "cpu_wait_us": 40_000, "uptime_s": 60}
    main(["status"])
    assert "n2 waits for a core (90 % of the time" in capsys.readouterr().out


def test_the_next_step_of_an_upgrade_has_its_own_line(nodes: Nodes, capsys: pytest.CaptureFixture[str]) -> None:
    upgraded = replace(CLUSTER, nodes=tuple(replace(one, max_feature_level=OLDEST_LEVEL + 1) for one in CLUSTER.nodes))
    nodes.clusters = dict.fromkeys(nodes.statuses, upgraded)
    main(["status"])
    assert capsys.readouterr().out.splitlines()[-1].startswith("feature level")


def test_doctor_warns_of_a_disk_that_is_too_small(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gimmal.cli.admin.status._fetch_read_problems", lambda *_: {})
    disk = {"disk_bytes": 1 << 30, "disk_free_bytes": 3 << 30, "fsync": "always", "storage": "disk"}
    nodes.statuses["n1:1"] = status_of("n1", **disk, max_memory_bytes=1 << 30)
    nodes.statuses["n2:1"] = status_of("n2", **disk, max_memory_bytes=2 << 30)
    nodes.statuses["n3:1"] = status_of("n3", **disk, memory_bytes=3 << 29)
    main(["doctor"])
    assert [line.split(". ")[0] for line in capsys.readouterr().out.splitlines() if "too small" in line] == [
        "the disk of n2 is too small: the node can use 4.0 GiB, and needs 8.0 GiB for its max_memory of 2.0 GiB",
        "the disk of n3 is too small: the node can use 4.0 GiB, and needs 6.0 GiB for its data of 1.5 GiB",
    ]
    for name, disk_id in (("n1", "shared"), ("n2", "shared"), ("n3", "other")):
        nodes.statuses[f"{name}:1"] = status_of(name, **disk, disk_id=disk_id, max_memory_bytes=1 << 30)
    main(["doctor"])
    assert [line.split(". ")[0] for line in capsys.readouterr().out.splitlines() if "too small" in line] == [
        "the disk that n1, n2 share is too small: they can use 5.0 GiB, and need 8.0 GiB "
        "for their max_memory of 2.0 GiB"
    ]
