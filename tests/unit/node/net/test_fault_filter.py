"""Injected faults: isolated nodes, delayed links, and the file that configures them."""

import json
import os
from pathlib import Path

import pytest

from gimmal.errors import ConfigError
from gimmal.node.net.faults import STAMP_BYTES, FaultFile, FaultFilter, FaultKind
from gimmal.testing.local_cluster import FaultLog

NAMES = ("a", "b", "c")
PEER = {name: f"{name}:1" for name in NAMES}
NEVER = float("inf")


def configure(faults: FaultFilter, *words: object) -> None:
    faults.apply(json.dumps(words).encode())


def filters(*faults: tuple[object, ...]) -> dict[str, FaultFilter]:
    """Return the filters of three nodes with the same faults."""
    made = {name: FaultFilter(name) for name in NAMES}
    for one in made.values():
        for name in NAMES:
            configure(one, FaultKind.NODE, name, PEER[name])
        for words in faults:
            configure(one, *words)
    return made


def ways(nodes: dict[str, FaultFilter]) -> set[str]:
    """Return the links that deliver messages, such as "ab" for those from a to b; both ends must agree."""
    pairs = {(one, other) for one in nodes for other in nodes if one != other}
    sent = {one + other for one, other in pairs if not nodes[one].loses_to(PEER[other])}
    received = {one + other for one, other in pairs if not nodes[other].loses_from(one)}
    assert sent == received
    return sent


ALL = {"ab", "ac", "ba", "bc", "ca", "cb"}
CUTS = [
    ([], ALL),
    ([(FaultKind.ISOLATE, "a", False)], {"bc", "cb"}),
    ([(FaultKind.CUT, ["a"], ["b", "c"], False)], {"bc", "cb"}),
    ([(FaultKind.CUT, ["a", "b"], ["c"], True)], {"ab", "ba", "ca", "cb"}),
    ([(FaultKind.CUT, ["a"], ["b"], True), (FaultKind.CUT, ["b"], ["c"], True)], ALL - {"ab", "bc"}),
    ([(FaultKind.CUT, ["a"], ["b"], True), (FaultKind.CUT, ["a"], ["b"], False)], ALL - {"ab", "ba"}),
    ([(FaultKind.CUT, ["b"], ["c"], True), (FaultKind.ISOLATE, "a", False)], {"cb"}),
    ([(FaultKind.ISOLATE, "a", True), (FaultKind.CUT, ["b"], ["c"], False), (FaultKind.HEAL,)], ALL),
    ([(FaultKind.HEAL,), (FaultKind.CUT, ["a"], ["b"], True)], ALL - {"ab"}),
]


@pytest.mark.parametrize(("faults", "left"), CUTS)
def test_cuts_add_up_until_they_are_healed(faults: list[tuple[object, ...]], left: set[str]) -> None:
    assert ways(filters(*faults)) == left


def test_an_isolated_node_is_isolated_from_unknown_nodes_too() -> None:
    nodes = filters((FaultKind.ISOLATE, "a", False))
    assert nodes["a"].loses_to("unknown:1")
    assert nodes["a"].loses_from("unknown")
    assert not nodes["b"].loses_to("unknown:1")
    assert not nodes["b"].loses_from("unknown")


def test_an_isolated_node_loses_its_clients_only_if_configured() -> None:
    nodes = filters((FaultKind.ISOLATE, "a", True), (FaultKind.ISOLATE, "a", False), (FaultKind.ISOLATE, "b", False))
    assert [nodes[name].loses_clients for name in NAMES] == [True, False, False]
    configure(nodes["a"], FaultKind.HEAL)
    assert not nodes["a"].loses_clients


def test_a_connection_event_is_dropped_when_either_direction_is_cut() -> None:
    nodes = filters((FaultKind.CUT, ["a"], ["b"], True))
    assert not nodes["a"].reaches(PEER["b"])
    assert not nodes["b"].reaches(PEER["a"])
    assert nodes["a"].reaches(PEER["c"])
    assert nodes["c"].reaches(PEER["a"])
    assert nodes["c"].reaches("unknown:1")


def test_a_node_with_a_new_address_is_still_matched() -> None:
    (node, *_) = filters((FaultKind.CUT, ["a"], ["b"], False)).values()
    configure(node, FaultKind.NODE, "b", "b:2")
    assert node.loses_to("b:2")
    assert not node.loses_to(PEER["b"])


# --- delays


def sent(faults: FaultFilter, *frames: bytes, now: float) -> list[bytes]:
    """Send frames to b and return those that leave now."""
    return [frame for frame in frames if faults.admits(PEER["b"], frame, now)]


def slow_node(delay_s: float) -> FaultFilter:
    return filters((FaultKind.SLOW, "a", "b", delay_s))["a"]


def test_a_slow_link_delays_each_frame_by_the_same_time() -> None:
    node = slow_node(2)
    assert sent(node, b"1", b"2", now=10.0) == []
    assert sent(node, b"3", now=11.0) == []
    assert node.next_due() == 12.0
    assert node.due(11.9) == []
    assert node.due(12.0) == [(PEER["b"], b"1"), (PEER["b"], b"2")]
    assert node.next_due() == 13.0
    assert node.due(20.0) == [(PEER["b"], b"3")]
    assert node.next_due() == NEVER
    assert node.admits(PEER["c"], b"frame", 10.0)


def test_only_the_slow_direction_is_delayed() -> None:
    nodes = filters((FaultKind.SLOW, "a", "b", 2.0))
    assert nodes["b"].admits(PEER["a"], b"frame", 10.0)
    assert nodes["c"].admits(PEER["b"], b"frame", 10.0)


def test_a_link_that_becomes_faster_keeps_the_order_of_frames() -> None:
    node = slow_node(5.0)
    sent(node, b"1", now=10.0)
    configure(node, FaultKind.SLOW, "a", "b", 1.0)
    sent(node, b"2", now=10.5)
    assert node.next_due() == 11.0
    configure(node, FaultKind.HEAL)
    assert sent(node, b"3", now=10.6) == [], "it waits for earlier frames"
    assert [frame for _, frame in node.due(10.6)] == [b"1", b"2", b"3"]
    assert sent(node, b"4", now=10.6) == [b"4"]


def test_a_cut_link_loses_its_delayed_frames() -> None:
    node = slow_node(5.0)
    sent(node, b"1", now=10.0)
    configure(node, FaultKind.CUT, ["b"], ["a"], True)
    assert node.next_due() == 15.0
    configure(node, FaultKind.CUT, ["a"], ["b"], True)
    assert sent(node, b"2", now=10.0) == []
    configure(node, FaultKind.HEAL)
    assert node.due(99.0) == []
    assert sent(node, b"3", now=99.0) == [b"3"]


# --- the file


@pytest.mark.parametrize("line", [b"", b"{", b"[]", b'["cut"]', b'["slow", "a", "b", "long"]', b'["heal", 1]', b"1"])
def test_an_invalid_line_is_an_error(line: bytes) -> None:
    with pytest.raises(ValueError, match=r"not a fault|Expecting"):
        FaultFilter("a").apply(line)


def test_a_new_line_applies_at_the_next_read_and_to_nodes_that_start_later(tmp_path: Path) -> None:
    log = FaultLog(tmp_path / "faults")
    for name in NAMES:
        log.add_node(name, PEER[name])
    files = {name: FaultFile(name, log.file) for name in NAMES}

    def left() -> set[str]:
        return ways({name: file.filter() for name, file in files.items()})

    assert left() == ALL
    log.isolate("a", clients=True)
    assert left() == {"bc", "cb"}
    log.partition(("b",), ("c",), one_way=True)
    log.slow("c", "b", 0.5)
    late = FaultFile("c", log.file)
    for node in (files["c"], late):
        assert not node.filter().loses_to(PEER["b"])
        assert not node.filter().admits(PEER["b"], b"frame", 10.0)
        assert node.filter().next_due() == 10.5
    assert left() == {"cb"}
    assert files["a"].filter().loses_clients
    log.heal()
    assert left() == ALL
    for node in (*files.values(), late):
        node.close()


def test_an_incomplete_line_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "faults"
    path.write_bytes(bytes(STAMP_BYTES))
    node = FaultFile("a", path)
    line = json.dumps([FaultKind.ISOLATE, "a", True]).encode() + b"\n"
    for number in range(len(line)):
        assert not node.filter().loses_clients
        with path.open("ab", buffering=0) as file:
            file.write(line[number : number + 1])
        with path.open("r+b", buffering=0) as file:
            file.write(os.urandom(STAMP_BYTES))
    assert node.filter().loses_clients
    node.close()


def test_a_node_reads_the_file_only_when_it_has_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = FaultLog(tmp_path / "faults")
    node = FaultFile("a", log.file)
    read, reads = os.read, 0

    def counted(descriptor: int, size: int) -> bytes:
        nonlocal reads
        reads += 1
        return read(descriptor, size)

    monkeypatch.setattr(os, "read", counted)
    for fault in (None, "isolate", "heal"):
        if fault == "isolate":
            log.isolate("a", clients=True)
        elif fault == "heal":
            log.heal()
        assert node.filter().loses_clients == (fault == "isolate")
        reads = 0
        for _ in range(100):
            node.filter()
        assert reads == 0
    node.close()


def test_an_invalid_file_stops_a_node_at_its_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"node a cannot read faults from .*: .*No such file"):
        FaultFile("a", tmp_path / "faults")
    (tmp_path / "empty").touch()
    with pytest.raises(ConfigError, match=r"node a cannot read faults from .*: .*file size"):
        FaultFile("a", tmp_path / "empty")


def test_a_new_file_of_faults_is_empty_and_private(tmp_path: Path) -> None:
    log = FaultLog(tmp_path / "faults")
    assert not any(log.file.read_bytes())
    assert log.file.stat().st_mode & 0o077 == 0
