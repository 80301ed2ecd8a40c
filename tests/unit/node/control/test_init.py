"""Nodes that store their replicas create a cluster only when an operator asks for it."""

from pathlib import Path

import pytest

from gimmal.cluster.bootstrap import INIT, INIT_VALID_S, init_command
from gimmal.cluster.meta.command_table import Outcome
from gimmal.wire.messages import AdminReply, AdminRequest, Refusal
from tests.harness.cluster.single_node import Node, refusals


class Nodes:
    """Nodes that all expect each other. Those of `in_memory` are caches."""

    def __init__(self, names, *, in_memory="", process=1):
        self.by_name = {}
        self.is_cut = False
        settings = {"join": tuple(f"{name}:7701" for name in names), "expect": len(names)}
        for name in names:
            disk = {} if name in in_memory else {"data_dir": Path("data")}
            node = self.by_name[name] = Node(name, process, **disk, **(settings if len(names) > 1 else {}))
            if disk:
                node.core.on_restored({}, node.instant)

    def wait(self, seconds):
        for _ in range(round(seconds / 0.05)):
            for node in self.by_name.values():
                node.wait(0.05)
            while sent := [pair for node in self.by_name.values() for pair in node.sent]:
                for node in self.by_name.values():
                    node.sent.clear()
                for address, message in () if self.is_cut else sent:
                    receiver = self.by_name[address.partition(":")[0]]
                    receiver.core.receive_from_node(message, receiver.instant)
                    receiver.turn()

    def command(self, name):
        return init_command(self.by_name[name].status())

    def send(self, name, command):
        node = self.by_name[name]
        node.core.receive(b"operator", AdminRequest(b"", 0, 0, 0, command), node.instant)
        node.turn()
        _, reply = node.to_clients.pop()
        assert isinstance(reply, AdminReply)
        return reply

    def init(self, name):
        return self.send(name, self.command(name))

    def clusters(self):
        return {node.core.control.cluster for node in self.by_name.values()}

    def check_one_cluster(self):
        self.wait(3)
        assert len(self.clusters()) == 1
        assert {node.status()["state"] for node in self.by_name.values()} == {"serving"}


@pytest.mark.parametrize("names", ["a", "abc"])
def test_nodes_with_empty_directories_wait_and_say_why(names):
    nodes = Nodes(names)
    nodes.wait(8)
    assert nodes.clusters() == {b""}
    for node in nodes.by_name.values():
        ((_, _, text),) = refusals(node)
        assert "its data directory is empty" in text
        assert text.endswith("run gimmal init")


@pytest.mark.parametrize(("names", "asked"), [("a", "a"), ("abc", "a"), ("abc", "c")])
def test_init_at_any_node_creates_the_cluster(names, asked):
    nodes = Nodes(names)
    nodes.wait(1)
    assert nodes.init(asked).outcome == Outcome.DONE
    nodes.check_one_cluster()


def test_a_cache_creates_its_cluster_by_itself():
    Nodes("abc", in_memory="abc").check_one_cluster()


def test_a_node_in_memory_takes_no_empty_directory_into_a_new_cluster_unasked():
    nodes = Nodes("abc", in_memory="ab")
    nodes.wait(5)
    assert nodes.clusters() == {b""}
    assert "the data directory of c is empty" in nodes.by_name["a"].status()["why"]
    nodes.init("a")
    nodes.check_one_cluster()


def test_commands_at_all_nodes_at_once_and_their_copies_create_one_cluster():
    nodes = Nodes("abc")
    nodes.wait(1)
    commands = {name: nodes.command(name) for name in "cba"}
    for name in "cbacba":
        assert nodes.send(name, commands[name]).outcome == Outcome.DONE
    nodes.check_one_cluster()
    (cluster,) = nodes.clusters()
    assert nodes.send("b", commands["b"]).text == f"b belongs to cluster {cluster.hex()}"


def test_a_command_for_an_earlier_process_creates_no_cluster():
    first, restarted = Nodes("a"), Nodes("a", process=2)
    first.wait(1)
    restarted.wait(1)
    assert restarted.send("a", first.command("a")).outcome == Outcome.REFUSED
    assert restarted.clusters() == {b""}


def test_a_late_command_creates_no_cluster():
    nodes = Nodes("a")
    nodes.wait(1)
    command = nodes.command("a")
    nodes.wait(INIT_VALID_S + 1)
    assert "arrived late" in nodes.send("a", command).text
    assert nodes.clusters() == {b""}


@pytest.mark.parametrize("is_cut_first", [True, False], ids=["refused", "accepted"])
def test_a_command_that_fails_has_no_later_effect(is_cut_first):
    nodes = Nodes("abc")
    nodes.is_cut = is_cut_first
    nodes.wait(3)
    nodes.is_cut = True
    assert nodes.init("a").text == ("a: waiting for 2 more nodes (--expect 3)" if is_cut_first else "")
    nodes.wait(3)
    nodes.is_cut = False
    nodes.wait(5)
    assert nodes.clusters() == {b""}
    nodes.init("a")
    nodes.check_one_cluster()


def test_a_node_without_seeds_first_waits_for_an_invitation():
    assert "invitation" in Nodes("a").init("a").text


@pytest.mark.parametrize("command", [(INIT,), (INIT, 1, 2), (INIT, "", -1), (INIT, "", 0, 0), ()])
def test_a_malformed_command_is_refused(command):
    assert Nodes("a").send("a", command).outcome == Outcome.MALFORMED


def test_the_cluster_of_a_restore_refuses_clients_from_its_first_moment():
    nodes = Nodes("abc")
    nodes.wait(1)
    assert nodes.send("a", init_command(nodes.by_name["a"].status(), is_for_restore=True)).outcome == Outcome.DONE
    for _ in range(60):
        nodes.wait(0.05)
        assert all(len(refusals(node)) == 1 for node in nodes.by_name.values())
    for node in nodes.by_name.values():
        ((_, refusal, _),) = refusals(node)
        assert (refusal, node.status()["state"], node.status()["restoring"]) == (Refusal.RESTORING, "serving", 1)
