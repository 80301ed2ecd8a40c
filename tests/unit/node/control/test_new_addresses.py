"""Clusters whose nodes restart with their journals at other addresses."""

import random
from collections.abc import Mapping, Sequence

import pytest

from gimmal.errors import SEE_STATUS
from gimmal.wire.codec import decode, encode
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.meta_states import Meta
from tests.harness.cluster.single_node import Node, joined

STEP_S = 0.05


class Network:
    """Nodes by name, each on a host. An address without a node refuses connections. `history` has all frames."""

    def __init__(self, names: str, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.now = 100.0
        self.nodes: dict[str, Node] = {}
        self.history: list[tuple[str, bytes]] = []
        self.repeats_history = False
        self._journals: dict[str, bytes] = {}
        self._starts = 0
        for name in names:
            self.start(name, name, names, bootstrap=True, expect=len(names))
        self.run_until_serving()

    def start(self, name: str, host: str, seeds: Sequence[str], *, bootstrap: bool = False, expect: int = 0) -> None:
        self._starts += 1
        self.nodes[name] = Node(
            name,
            self._starts,
            self._journals.get(name, b""),
            now=self.now,
            is_durable=True,
            partitions=1,
            join=tuple(f"{seed}:7701" for seed in seeds),
            client=f"{host}:7700",
            peer=f"{host}:7701",
            pubsub=f"{host}:7702",
            **({"bootstrap": True, "expect": expect} if bootstrap else {}),
        )

    def stop(self, names: Sequence[str]) -> None:
        for name in names:
            self._journals[name] = self.nodes.pop(name).journal

    def move(self, hosts: Mapping[str, str], seeds: Sequence[str]) -> None:
        self.stop(list(hosts))
        for name, host in hosts.items():
            self.start(name, host, [seed for seed in seeds if seed != host])

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            for node in self.nodes.values():
                node.wait(self.now - node.now)
            for node in self.nodes.values():
                sent, node.sent = node.sent, []
                for address, message in sent:
                    self.history.append((address, encode(message)))
                    if not self._deliver(*self.history[-1]):
                        node.core.on_refused(address, node.instant)
                        node.turn()
            if self.repeats_history:
                self._deliver(*self.rng.choice(self.history))

    def _deliver(self, address: str, frame: bytes) -> bool:
        for node in self.nodes.values():
            if node.core.control.lifecycle.me.peer == address:
                message = decode(frame)
                assert isinstance(message, PeerMessage)
                node.core.receive_from_node(message, node.instant)
                node.turn()
                return True
        return False

    def run_until_serving(self) -> None:
        for _ in range(40):
            self.run(0.5)
            statuses = [node.status() for node in self.nodes.values()]
            if all(status["state"] == "serving" and status["has_lease"] for status in statuses):
                return
        pytest.fail(f"not all nodes serve: {[status['why'] for status in statuses]}")


MOVES = {
    "all": ("abc", {"a": "x", "b": "y", "c": "z"}, "xyz"),
    "all, with one seed": ("abc", {"a": "x", "b": "y", "c": "z"}, "x"),
    "all, with a seed that does not vote": ("abcde", {"a": "v", "b": "w", "c": "x", "d": "y", "e": "z"}, "z"),
    "the voters only": ("abcd", {"a": "x", "b": "y", "c": "z"}, "d"),
    "two of three": ("abc", {"a": "x", "b": "y"}, "xyc"),
    "two swap": ("abc", {"a": "b", "b": "a"}, "abc"),
    "all rotate": ("abcd", {"a": "b", "b": "c", "c": "d", "d": "a"}, "abcd"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", MOVES)
def test_a_cluster_serves_at_new_addresses(case: str) -> None:
    names, hosts, seeds = MOVES[case]
    network = Network(names)
    network.move(hosts, seeds)
    network.run_until_serving()
    elections = [line for node in network.nodes.values() for line in node.log if "elected as leader" in line]
    assert len(elections) <= 2, "an old address that refuses connections does not depose the new leader"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_old_messages_do_not_keep_the_voters_apart(seed: int) -> None:
    network = Network("abcd", seed)
    network.repeats_history = True
    for _ in range(2):
        hosts = network.rng.sample("abcdwxyz", 4)
        network.move(dict(zip("abcd", hosts, strict=True)), network.rng.sample(hosts, network.rng.randint(1, 4)))
        network.run_until_serving()


@pytest.mark.slow
def test_a_first_node_without_seeds_finds_a_leader_that_was_elected_before_its_start() -> None:
    network = Network("abcd")
    network.stop("d")
    network.move({"a": "w", "b": "x", "c": "y"}, "wxyz")
    network.run_until_serving()
    network.run(4)
    network.start("d", "z", "")
    network.run_until_serving()


@pytest.mark.slow
def test_a_node_logs_once_a_minute_which_voters_it_waits_for() -> None:
    network = Network("abc")
    network.stop("abc")
    network.start("a", "x", "y")
    network.run(70)
    first, _ = (line for line in network.nodes["a"].log if line.startswith("no leader"))
    assert "a majority of a (this node), b (no reply from b:7701), c (no reply from c:7701)" in first
    assert first.endswith(SEE_STATUS), "only this node may be cut off"


@pytest.mark.slow
def test_a_replaced_voter_names_the_voters_of_the_latest_log() -> None:
    network = Network("abcd")
    network.stop("c")
    network.run(12)
    network.stop("abd")
    network.start("c", "c", "d")
    assert network.nodes["c"].status()["why"].endswith("a majority of a, b, c")
    network.start("d", "z", "c")
    assert network.nodes["d"].status()["why"].endswith("a majority of a, b, d")
    network.run(2)
    assert network.nodes["c"].status()["why"].endswith("a majority of a, b, d")


def test_a_node_can_address_the_voter_that_has_taken_its_name() -> None:
    node, meta = joined(), Meta()
    meta.register("d")
    meta.fence("d")
    meta.register("d", 2, peer="elsewhere:7701")
    node.learn(meta.table)
    control = node.core.control
    assert control.addresses.of_voter("d/2") == "elsewhere:7701"
    assert control.addresses.of_voter(control.meta.voter) == "d:7701"
