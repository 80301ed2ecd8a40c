"""`gimmal top`, with samples that the test fills."""

import random
from collections.abc import Iterable, Mapping
from dataclasses import replace

import pytest

from gimmal.admin import requests
from gimmal.admin.report import ClusterReport, NodeReport
from gimmal.cli.admin import top
from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo
from gimmal.hashing import key_slot, partition_of
from gimmal.node.data.load_sampler import LoadSample
from gimmal.store.queues.shard_keys import shard_key
from gimmal.types import NodeStatus
from gimmal.wire.messages import Load, NameKind
from tests.integration.shell import Shell

KEY, QUEUE, CHANNEL, _ = NameKind
NAMES = "n1", "n2", "n3"
PARTITIONS = tuple(PartitionInfo(NAMES[number % 3], NAMES, NAMES) for number in range(64))
STATUS: NodeStatus = {"state": "serving", "version": "0.6.0"}


class Nodes:
    """Three nodes, which each sample for a second."""

    def __init__(self) -> None:
        rows = [NodeInfo(name, {}, "alive", 1, "", "", 1, 0, 0) for name in NAMES]
        self.rows = {row.name: row for row in rows}
        self.statuses = dict.fromkeys(NAMES, STATUS)
        self.samples = {name: LoadSample(0.0, 1.0) for name in NAMES}
        self.asked: list[str] = []

    def add(self, kind: NameKind, keys: Iterable[bytes], operations: int = 1) -> None:
        for key in keys:
            self.samples[NAMES[partition_of(key_slot(key), 64) % 3]].add(kind, key, operations)

    def add_even_load(self, key_count: int = 1_000_000, operations: int = 4_000) -> None:
        rng = random.Random(1)
        self.add(KEY, (b"user:%d" % rng.randrange(key_count) for _ in range(operations)))

    def report(self, seeds: str, timeout: float) -> ClusterReport:
        cluster = Cluster("c0", 1, NAMES, tuple(self.rows.values()), PARTITIONS)
        return ClusterReport(cluster, tuple(NodeReport(name, self.rows[name], self.statuses[name]) for name in NAMES))

    def loads(self, addresses: Mapping[str, str], *_: float) -> tuple[dict[str, Load], dict[str, str]]:
        self.asked += addresses
        loads = {name: load_of(self.samples[name]) for name in addresses if name in self.samples}
        return loads, dict.fromkeys(addresses.keys() - loads.keys(), "no reply")


def load_of(sample: LoadSample) -> Load:
    return Load(b"", 0, 0, 0, 1_000, sample.operations, sample.dropped, sample.rows())


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes()
    monkeypatch.setenv("GIMMAL_URL", "n1:7700")
    monkeypatch.setattr(top, "fetch_report", nodes.report)
    monkeypatch.setattr(requests, "sample_loads", nodes.loads)
    return nodes


@pytest.fixture
def gimmal(capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(capsys)


def named(gimmal: Shell) -> list[tuple[str, str]]:
    return [(one["kind"], one["name"]) for one in gimmal.json("top")[1]["busiest"]]


def notes(gimmal: Shell) -> list[str]:
    return list(gimmal.json("top")[1]["notes"])


@pytest.mark.parametrize("key_count", [20, 80, 1_000_000])
def test_an_even_load_has_no_busy_name(nodes: Nodes, gimmal: Shell, key_count: int) -> None:
    nodes.add_even_load(key_count)
    assert (named(gimmal), notes(gimmal)) == ([], ["No key, queue, channel or hash tag stands out."])


def test_each_kind_is_found_among_many_keys(nodes: Nodes, gimmal: Shell) -> None:
    nodes.add(KEY, [b"flags"], 100)
    nodes.add(CHANNEL, [b"news"], 200)
    nodes.add(QUEUE, [shard_key(b"emails", shard) for shard in range(8)], 40)
    nodes.add(KEY, [b"{t7}:%d" % number for number in range(380)])
    nodes.add_even_load()
    assert gimmal("top")[1].splitlines()[3:] == [
        "share  ops/s  partition  node   kind     name",
        "   8%  380    2          n3     tag      {t7}",
        "   6%  320    0 +3       n1 +2  queue    emails",
        "   4%  200    20         n3     channel  news",
        "   2%  99     50         n3     key      flags",
        "",
        "None of these is too much for one node of this cluster.",
    ]


@pytest.mark.parametrize(
    ("kind", "keys", "begin", "advice"),
    [
        (KEY, [b"flags"], "The key flags", "max_age"),
        (KEY, [b"{t}flags"], "The key {t}flags", "max_age"),
        (QUEUE, [shard_key(b"emails", 0)], "The queue emails", "enough shards"),
        (CHANNEL, [b"news"], "The channel news", "several channels"),
        (KEY, [b"{t}%d" % number for number in range(600)], "The tag {t}", "finer tags"),
    ],
)
def test_most_of_the_load_gets_advice(
    nodes: Nodes, gimmal: Shell, kind: NameKind, keys: list[bytes], begin: str, advice: str
) -> None:
    nodes.add_even_load(operations=400)
    nodes.add(kind, keys, 600 // len(keys))
    (note,) = notes(gimmal)
    assert note.startswith(f"{begin} is most of the load: 60%, on n")
    assert advice in note


def test_a_name_that_alone_fills_a_node_gets_advice(nodes: Nodes, gimmal: Shell) -> None:
    nodes.add_even_load(operations=600)
    nodes.add(KEY, [b"flags"], 400)
    assert notes(gimmal)[0].startswith("The key flags is more than one node's part of the load: 40%")


def test_a_few_operations_prove_nothing(nodes: Nodes, gimmal: Shell) -> None:
    assert notes(gimmal)[0].startswith("Too few operations to judge (0)")
    nodes.add(KEY, [b"flags"], 50)
    assert (named(gimmal), len(notes(gimmal))) == ([], 1)


def test_hostile_names_are_escaped_and_shortened(nodes: Nodes, gimmal: Shell) -> None:
    nodes.add(KEY, [b"\x1b[2J\xff\n" + b"x" * 1_000 + b"end"], 1_000)
    nodes.add(KEY, ["名".encode() * 300], 1_000)
    output = gimmal("top")[1]
    assert r"\x1b[2J\xff\nxx" in output
    assert "xxend" in output
    assert all(line.isprintable() and len(line) + line.count("名") < 80 for line in output.split("\n"))


def test_without_all_nodes_there_is_no_conclusion(nodes: Nodes, gimmal: Shell) -> None:
    nodes.statuses["n2"] = {}
    del nodes.samples["n3"]
    assert (gimmal("top")[0], nodes.asked) == (1, ["n1", "n3"])
    assert notes(gimmal) == [
        "n2 was not sampled: it is unreachable",
        "n3 was not sampled: no reply",
        "The shares lack a part of the load, so they allow no conclusion.",
    ]


def test_a_failed_node_has_no_load_to_miss(nodes: Nodes, gimmal: Shell) -> None:
    nodes.add_even_load(operations=400)
    nodes.rows["n2"], nodes.statuses["n2"] = replace(nodes.rows["n2"], state="fenced"), {}
    assert gimmal("top")[0] == 0
    assert notes(gimmal) == ["n2 was not sampled: it is down", "No key, queue, channel or hash tag stands out."]


@pytest.mark.parametrize("duration", ["0", "61", "nan"])
def test_the_duration_is_checked(nodes: Nodes, gimmal: Shell, duration: str) -> None:
    assert (gimmal("top", "--duration", duration)[0], nodes.asked) == (2, [])
