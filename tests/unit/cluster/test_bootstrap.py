"""Bootstrap of a cluster: new nodes form one cluster, never two."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from gimmal.cluster.bootstrap import Bootstrapper, ClusterFound, Event, GenesisReceived, Ready, bootstrap_configuration
from gimmal.errors import RemoteProtocolError
from gimmal.wire.peer_messages import BLANK, ClusterInfo, Genesis, Hello, Lock, Locked, PeerMessage, Release
from tests.harness.cluster.meta_states import registration

CLUSTER = b"cluster of tests"


class NewNodes:
    """New nodes a, b, c ... that know each other's addresses. Messages arrive at once or are lost."""

    def __init__(self, names: str, expects: dict[str, int], seeds: str | None = None) -> None:
        self.now = 10.0
        self.seeds = names if seeds is None else seeds
        self.expects = expects
        self.machines: dict[str, Bootstrapper] = {}
        self.events: list[tuple[str, Event]] = []
        self.is_lost: Callable[[str, str, PeerMessage], bool] = lambda sender, to, message: False
        self.sent: list[tuple[str, str, PeerMessage]] = []
        for name in names:
            self.start(name)

    def start(self, name: str, process: int = 1, **changes: Any) -> Bootstrapper:
        seeds = [f"{seed}:7701" for seed in self.seeds]
        me = registration(name, process, **changes)
        machine = Bootstrapper(me, seeds, self.expects.get(name, 0), random.Random(f"{name}{process}"), self.now)
        self.machines[name] = machine
        return machine

    def deliver(self, to: str, sender: str, message: PeerMessage) -> None:
        message.sender = sender
        machine = self.machines.get(to)
        if machine is not None:
            self.events += [(to, event) for event in machine.receive(message, self.now)]

    def flush(self) -> None:
        for _ in range(100):
            posted = [
                (name, address.partition(":")[0], message)
                for name, machine in self.machines.items()
                for address, message in machine.drain()
            ]
            if not posted:
                return
            self.sent += posted
            for sender, to, message in posted:
                if not self.is_lost(sender, to, message):
                    self.deliver(to, sender, message)
        raise AssertionError("messages are still in flight after 100 rounds")

    def run(self, seconds: float) -> list[tuple[str, Event]]:
        """Advance the time and return the events."""
        before = len(self.events)
        end = self.now + seconds
        while self.now < end:
            self.now += 0.05
            for name, machine in list(self.machines.items()):
                if machine.next_deadline() <= self.now:
                    self.events += [(name, event) for event in machine.tick(self.now)]
            self.flush()
            for name, event in self.events[before:]:
                if isinstance(event, Ready):
                    self.machines.pop(name, None)  # it has joined a cluster
        return self.events[before:]

    def is_locked(self, name: str) -> bool:
        return self.machines[name]._locked_by is not None

    def ready(self) -> list[tuple[str, str]]:
        """Return the nodes that may bootstrap, each with its members."""
        return [
            (name, "".join(member.name for member in event.members))
            for name, event in self.events
            if isinstance(event, Ready)
        ]


def test_a_single_node_bootstraps_if_it_expects_no_others() -> None:
    nodes = NewNodes("a", {"a": 1})
    nodes.run(0.1)
    assert nodes.ready() == [("a", "a")]


def test_a_single_node_does_not_bootstrap_if_it_expects_three() -> None:
    nodes = NewNodes("a", {"a": 3}, seeds="abc")
    nodes.run(600)
    assert nodes.ready() == []
    assert nodes.machines["a"].status_reason() == "waiting for 2 more nodes (--expect 3)"


@pytest.mark.slow
def test_two_of_three_expected_nodes_do_not_bootstrap() -> None:
    nodes = NewNodes("ab", {"a": 3, "b": 3}, seeds="abc")
    nodes.run(600)
    assert nodes.ready() == []
    assert nodes.machines["b"].status_reason() == "waiting for 1 more node (--expect 3)"


@pytest.mark.parametrize("founders", ["a", "b", "abc", "bc"])
def test_three_expected_nodes_bootstrap_once(founders: str) -> None:
    nodes = NewNodes("abc", dict.fromkeys(founders, 3))
    nodes.run(2)
    (ready,) = nodes.ready()
    assert ready == (founders[0], founders[0] + "".join(sorted({*"abc"} - {founders[0]})))


def test_the_first_of_two_nodes_is_no_majority_by_itself() -> None:
    """Else it could lead a cluster while the other node, which has not heard of that, bootstraps a second one."""
    first, second = registration("a"), registration("b")
    assert bootstrap_configuration([first, second]).voters == (first.voter, second.voter)


def test_nodes_find_each_other_through_a_common_seed() -> None:
    nodes = NewNodes("abc", {"b": 3}, seeds="b")
    nodes.run(2)
    assert nodes.ready() == [("b", "bac")]


def test_a_node_waits_for_replies_of_its_seeds_before_it_bootstraps() -> None:
    nodes = NewNodes("a", {"a": 1}, seeds="az")
    nodes.run(1.5)
    assert nodes.ready() == []
    nodes.run(1)
    assert nodes.ready() == [("a", "a")]


def test_a_bootstrapping_node_joins_a_cluster_that_it_finds() -> None:
    nodes = NewNodes("abc", {"a": 3, "b": 3})
    nodes.deliver("a", "z", ClusterInfo(CLUSTER, 1, 0, 5, "z", "z:7701", ("y:7701", "z:7701")))
    assert nodes.events == [("a", ClusterFound(CLUSTER, ("z:7701", "y:7701")))]


def test_a_locked_node_refuses_other_bootstraps() -> None:
    """Two nodes bootstrap without a connection between them. A node that one has locked refuses the other."""
    nodes = NewNodes("abcd", {"a": 3, "d": 3})
    nodes.is_lost = lambda sender, to, message: {sender, to} == {"a", "d"}
    nodes.run(10)
    assert nodes.ready() in ([("a", "abc")], [("d", "dbc")])


def test_a_bootstrapping_node_releases_its_locks_for_a_smaller_name() -> None:
    nodes = NewNodes("bc", {"a": 3, "b": 2}, seeds="abc")
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked) and to == "b"
    nodes.run(2.5)
    assert nodes.machines["c"].status_reason() == "waiting for node b to bootstrap the cluster"
    nodes.sent.clear()
    nodes.start("a")
    nodes.run(3)
    assert nodes.ready() == [("a", "abc")]
    kinds = [(sender, to, type(message)) for sender, to, message in nodes.sent]
    assert kinds.index(("b", "c", Release)) < kinds.index(("b", "a", Locked))


def test_a_lock_by_an_earlier_process_does_not_count() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked) and sender == "c"
    nodes.run(1.5)
    attempt = nodes.machines["a"]._attempt
    assert attempt is not None
    nodes.deliver("a", "c", Locked(*BLANK, attempt.number, registration("c", 2).uuid))
    assert nodes.ready() == []
    nodes.deliver("a", "c", Locked(*BLANK, attempt.number, registration("c").uuid))
    assert nodes.ready() == [("a", "abc")]


def test_only_a_known_process_can_lock_a_node() -> None:
    nodes = NewNodes("abc", {"a": 4}, seeds="abc")
    nodes.run(0.5)
    del nodes.machines["a"]
    b = nodes.machines["b"]
    nodes.now += 2
    nodes.deliver("b", "a", Lock(*BLANK, bytes(16), registration("a", 2).uuid))
    assert b._locked_by is None
    b.tick(nodes.now + 2)
    assert "a" not in [machine.registration.name for machine in b._recent()], (
        "its messages do not count as signs of the known process"
    )
    nodes.deliver("b", "a", Lock(*BLANK, bytes(16), registration("a").uuid))
    assert b._locked_by is not None


def test_a_suspended_node_starts_its_bootstrap_again() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked)
    nodes.run(1)
    a = nodes.machines["a"]
    attempt = a._attempt
    assert attempt is not None
    a.drain()
    for name in "bc":
        locked = Locked(*BLANK, attempt.number, registration(name).uuid)
        locked.sender = name
        assert a.receive(locked, nodes.now + 60) == []
    assert [type(message) for _, message in a.drain()].count(Release) >= 2


@pytest.mark.slow
def test_silent_nodes_are_removed_from_the_bootstrap() -> None:
    nodes = NewNodes("a", {"a": 3})
    for number in range(3_000):
        other = registration(f"s{number}")
        nodes.deliver("a", other.name, Hello(*BLANK, tuple(other), 0, is_answer=True, reason=""))
    assert len(nodes.machines["a"]._others) <= 1_024
    nodes.is_lost = lambda sender, to, message: True
    nodes.run(20)
    assert nodes.machines["a"]._others == {}


def test_a_lock_for_another_bootstrap_does_not_count() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked)
    nodes.run(1.5)
    for name in "bc":
        nodes.deliver("a", name, Locked(*BLANK, bytes(16), registration(name).uuid))
    assert nodes.ready() == []


def test_an_attempt_without_all_locks_times_out_and_is_retried() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked) and sender == "c"
    nodes.run(10)
    foundings = {message.attempt for _, _, message in nodes.sent if isinstance(message, Lock)}
    released = {message.attempt for _, _, message in nodes.sent if isinstance(message, Release)}
    assert len(foundings) >= 3
    assert released < foundings
    nodes.is_lost = lambda sender, to, message: False
    nodes.run(4)
    assert [members for _, members in nodes.ready()] == ["abc"]


def test_a_lost_release_is_sent_again() -> None:
    nodes = NewNodes("bc", {"a": 3, "b": 2})
    nodes.is_lost = lambda sender, to, message: (
        isinstance(message, Release) or (isinstance(message, Locked) and to == "b")
    )
    nodes.run(2)
    nodes.start("a")
    nodes.run(3)  # b has yielded to a, and c does not know it
    promise = nodes.machines["c"]._locked_by
    assert promise is not None
    assert promise.coordinator.name == "b"
    assert nodes.ready() == []
    nodes.is_lost = lambda sender, to, message: False
    nodes.run(6)
    assert nodes.ready() == [("a", "abc")]


@pytest.mark.slow
def test_a_lock_by_a_silent_node_ends_when_its_process_has_failed() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked)
    nodes.run(1)
    del nodes.machines["a"]
    nodes.run(600)
    assert nodes.is_locked("b")
    assert nodes.is_locked("c")
    assert "no message from it" in nodes.machines["b"].status_reason()
    assert "no message from it for 600 s" in nodes.machines["b"].status_reason()
    nodes.machines["b"].on_refused("c:7701", nodes.now)
    nodes.machines["b"].on_refused("a:7701", nodes.now)
    nodes.run(1)
    assert not nodes.is_locked("b")
    assert nodes.is_locked("c")


def test_a_lock_ends_a_minute_after_the_address_refuses_connections() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked)
    nodes.run(1)
    del nodes.machines["a"]
    nodes.run(1)
    nodes.machines["b"].on_refused("a:7701", nodes.now)
    nodes.run(55)
    assert nodes.is_locked("b")
    nodes.run(5)
    assert not nodes.is_locked("b")


def test_a_lock_ends_when_another_process_has_the_same_name() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked)
    nodes.run(1)
    nodes.start("a", process=2)
    nodes.run(2.5)
    assert nodes.ready() == [], "for three seconds, it may be a second node with this name"
    nodes.is_lost = lambda sender, to, message: False
    nodes.run(6)
    assert nodes.ready() == [("a", "abc")]


def test_a_locked_node_reports_an_existing_cluster() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked) and sender == "c"
    nodes.run(1)
    nodes.deliver("b", "z", ClusterInfo(CLUSTER, 1, 0, 5, "z", "z:7701", ()))
    nodes.flush()
    assert nodes.events == [("a", ClusterFound(CLUSTER, ("z:7701",)))]
    assert nodes.machines["b"]._locked_by is None, "its lock is released"


def test_a_lock_ends_when_the_locking_node_has_joined_a_cluster() -> None:
    nodes = NewNodes("abc", {"a": 3})
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked) and sender == "c"
    nodes.run(1)
    assert nodes.machines["b"]._locked_by is not None
    nodes.deliver("b", "a", ClusterInfo(CLUSTER, 1, 0, 5, "a", "a:7701", ()))
    assert nodes.events == [("b", ClusterFound(CLUSTER, ("a:7701",)))]


# -- genesis ---------------------------------------------------------------------------------


def genesis(founding: bytes) -> Genesis:
    return Genesis(CLUSTER, 1, 0, 1, "a", founding, (("a/1",), ()), ())


def test_a_node_accepts_a_genesis_if_it_is_not_locked_for_another() -> None:
    nodes = NewNodes("abc", {"a": 3})
    message = genesis(CLUSTER)
    nodes.deliver("b", "a", message)
    assert nodes.events == [("b", GenesisReceived(message))]
    nodes.events.clear()
    nodes.is_lost = lambda sender, to, message: isinstance(message, Locked)
    nodes.run(1)
    nodes.deliver("b", "z", message)
    assert nodes.events == [], "b is locked for another bootstrap"
    (mine,) = {message.attempt for _, _, message in nodes.sent if isinstance(message, Lock)}
    nodes.deliver("b", "a", genesis(mine))
    assert len(nodes.events) == 1


# -- names and addresses ----------------------------------------------------------------------


def test_two_nodes_of_one_name_are_a_clear_error() -> None:
    nodes = NewNodes("ab", {"a": 3}, seeds="abz")
    nodes.run(1)
    nodes.machines["z"] = Bootstrapper(registration("b", 2, peer="z:7701"), ["a:7701"], 0, random.Random(1), nodes.now)
    nodes.run(2)
    assert nodes.ready() == []
    assert nodes.machines["a"].status_reason() == (
        "the node at b:7701 and the node at z:7701 are both named 'b'; rename one of them"
    )


def test_two_nodes_of_one_address_are_a_clear_error() -> None:
    nodes = NewNodes("ab", {"a": 3}, seeds="ab")
    nodes.run(1)
    networks = registration("b").networks
    nodes.machines["z"] = Bootstrapper(registration("z", networks=networks), ["a:7701"], 0, random.Random(1), nodes.now)
    nodes.run(2)
    assert nodes.ready() == []
    assert nodes.machines["a"].status_reason() == "nodes 'b' and 'z' both have the client (default) address b:7700"


def test_a_node_ignores_its_own_address_among_the_seeds() -> None:
    nodes = NewNodes("a", {"a": 2}, seeds="a")
    me = registration("a")
    nodes.deliver("a", "a", Hello(*BLANK, tuple(me), 2, is_answer=False, reason=""))
    nodes.run(5)
    assert nodes.ready() == []


@pytest.mark.parametrize(
    "profile", [(), (1,), tuple(registration("b"))[:-3], tuple(registration("b")._replace(weight=0))]
)
def test_a_malformed_introduction_is_ignored(profile: Any) -> None:
    nodes = NewNodes("a", {"a": 2})
    with pytest.raises(RemoteProtocolError, match="malformed registration"):
        nodes.deliver("a", "b", Hello(*BLANK, profile, 0, is_answer=False, reason=""))
    nodes.run(5)
    assert nodes.ready() == []


@pytest.mark.parametrize("seed", range(40))
def test_no_node_joins_two_bootstraps_despite_losses(seed: int) -> None:
    """With any losses, each bootstrap has locked all its nodes, and no process is in two."""
    rng = random.Random(seed)
    nodes = NewNodes("abcde", {name: 3 for name in "abcde" if rng.random() < 0.6} or {"a": 3})
    loss = rng.choice([0.2, 0.5])
    nodes.is_lost = lambda sender, to, message: rng.random() < loss
    bound: dict[bytes, tuple[str, ...]] = {}
    for _ in range(20):
        for _, event in nodes.run(0.5):
            assert isinstance(event, Ready)
            members = tuple(member.name for member in event.members)
            assert len(members) >= 3
            for other in bound.values():
                assert not {*members} & {*other}, f"{members} and {other}"
            bound[event.cluster] = members
