"""The membership protocol of small clusters on a simulated network, in virtual time."""

from math import inf

import pytest

from gimmal.cluster.membership import (
    MemberAlive,
    MemberDead,
    MemberJoined,
    MemberSuspected,
    NewerIncarnationSeen,
    Rumor,
    State,
)
from gimmal.wire.codec import encode
from gimmal.wire.peer_messages import BLANK, Ack, Gossip, Ping
from tests.harness.membership.membership_cluster import Cluster, profile_of, suspicion

FIVE = ("n1", "n2", "n3", "n4", "n5")


# -- idle clusters -----------------------------------------------------------------------------------------------


def test_a_single_node_sends_nothing() -> None:
    machine = Cluster("n1").machines["n1"]
    assert machine.next_deadline() == inf
    assert machine.tick(1_000.0) == []
    assert machine.drain() == []


@pytest.mark.slow
def test_an_idle_node_sends_one_ping_per_interval_and_nothing_else() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(10)
    cluster.sent.clear()
    cluster.events.clear()
    cluster.run(100)
    kinds = cluster.kinds_sent()
    assert kinds.pop("ViewDigest") == pytest.approx(5 * 100 / 30, abs=8)
    assert kinds == {"Ack": pytest.approx(1_000, abs=5), "Ping": pytest.approx(1_000, abs=5)}
    assert cluster.events == []
    assert all(not machine.counters for machine in cluster.machines.values())


def test_a_tick_acts_at_the_deadline_and_not_earlier() -> None:
    machine = Cluster("n1", "n2").machines["n1"]
    machine.drain()
    deadline = machine.next_deadline()
    machine.tick(deadline - 0.000001)
    assert machine.drain() == []
    assert machine.next_deadline() == deadline
    machine.tick(deadline)
    assert machine.drain() != []
    assert machine.next_deadline() > deadline


def test_the_same_seed_gives_the_same_trace() -> None:
    def trace(seed: int) -> list[tuple[float, str, str, bytes]]:
        cluster = Cluster(*FIVE, seed=seed)
        cluster.run(3)
        cluster.paused.add("n3")
        cluster.run(10)
        return [(at, source, receiver, encode(message)) for at, source, receiver, message in cluster.sent]

    assert trace(1) == trace(1)
    assert trace(1) != trace(2)


# -- failures ----------------------------------------------------------------------------------------------------


def test_a_failed_node_is_suspected_and_then_reported_dead_to_all() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(2)
    cluster.events.clear()
    cluster.paused.add("n3")
    cluster.run(2.5)
    assert len(cluster.machines["n1"].accusers("n3")) >= 2
    cluster.run(5)
    for name in ("n1", "n2", "n4", "n5"):
        assert cluster.events_of(name, MemberDead) == [MemberDead("n3", 1)]
        kinds = [type(event) for observer, event in cluster.events if observer == name]
        assert kinds[0] is MemberSuspected
        assert kinds[-1] is MemberDead
        assert len(cluster.machines[name].accusers("n3")) >= 2, "a dead accuser does not end a suspicion"
        assert cluster.machines[name].peer_of("n3") == "n3:7702"


def test_a_broken_connection_causes_a_suspicion_at_once_and_the_member_is_informed() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(2)
    machine = cluster.machines["n1"]
    assert machine.on_unreachable("n3", cluster.now) == [MemberSuspected("n3", 1)]
    assert machine.accusers("n3") == ("n1",)
    [(receiver, ping)] = machine.drain()
    assert receiver == "n3"
    assert isinstance(ping, Ping)
    assert ping.rumors[0][:4] == ("n3", 1, 0, State.SUSPECT)
    assert machine.on_unreachable("n3", cluster.now) == []
    assert machine.on_unreachable("unknown", cluster.now) == []
    assert machine.on_unreachable("n1", cluster.now) == []


def test_a_broken_connection_causes_no_ping_if_the_member_has_enough_accusers() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(2)
    machine = cluster.machines["n1"]
    accusers = ("n2", "n4", "n5", "n6")
    cluster.deliver("n1", Gossip(*BLANK, tuple(suspicion("n3", accuser=name) for name in accusers)))
    machine.drain()
    assert machine.on_unreachable("n3", cluster.now) == []
    assert machine.accusers("n3") == accusers
    assert machine.drain() == [], "a ping would fail too, and cause the next one"


def test_another_accuser_is_added_and_only_a_refutation_ends_a_suspicion() -> None:
    cluster = Cluster(*FIVE)
    machine = cluster.machines["n1"]

    def accusers_after(*rumors: Rumor) -> tuple[str, ...]:
        cluster.deliver("n1", Gossip(*BLANK, rumors))
        return machine.accusers("n3")

    dead = suspicion("n3", accuser="n5")._replace(state=State.DEAD)
    assert accusers_after(suspicion("n3"), suspicion("n3", accuser="n4")) == ("n2", "n4")
    assert accusers_after(dead) == ("n2", "n4", "n5")
    assert accusers_after(dead._replace(refutation=1, accuser="n4")) == ("n4",), "the other suspicions are refuted"
    assert accusers_after(dead._replace(refutation=2, state=State.ALIVE, accuser="")) == ()


def test_dead_members_are_pinged_occasionally_with_the_rumor_about_them() -> None:
    cluster = Cluster("n1", "n2")
    cluster.paused.add("n2")
    cluster.run(10)
    cluster.sent.clear()
    cluster.run(20)
    assert {receiver for _, _, receiver, _ in cluster.sent} == {"n2"}
    assert len(cluster.sent) == pytest.approx(10, abs=1)
    last = cluster.sent[-1][3]
    assert isinstance(last, Ping)
    assert last.rumors[0][:4] == ("n2", 1, 0, State.DEAD)


# -- false alarms ------------------------------------------------------------------------------------------------


def test_a_broken_link_between_two_nodes_is_no_failure_because_others_probe() -> None:
    cluster = Cluster(*FIVE)
    cluster.cut |= {("n1", "n2"), ("n2", "n1")}
    cluster.run(60)
    assert cluster.kinds_sent()["PingRequest"] > 10
    assert [event for _, event in cluster.events if not isinstance(event, MemberJoined)] == []


@pytest.mark.slow
def test_a_node_that_was_paused_for_a_second_refutes_its_suspicion() -> None:
    cluster = Cluster(*FIVE)
    for _ in range(20):
        cluster.run(5)
        cluster.paused.add("n3")
        cluster.run(1)
        cluster.resume("n3")
    cluster.run(2)
    assert cluster.machines["n3"].counters["refutations"] > 5
    assert cluster.machines["n3"].counters["lags"] == 20
    assert not any(isinstance(event, MemberDead) for _, event in cluster.events)
    assert cluster.all_see_all_alive()
    refutations = {machine.members["n3"].refutation for machine in cluster.machines.values()}
    assert len(refutations) == 1


def test_a_node_that_was_paused_suspects_no_other() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(1.8)
    machine = cluster.machines["n1"]
    cluster.deliver("n1", Gossip(*BLANK, (suspicion("n3"), suspicion("n3", accuser="n4"))))
    cluster.paused.add("n1")
    cluster.now += 30
    events = machine.tick(cluster.now)
    assert events == []
    assert machine.health == 1
    assert cluster.states("n1")["n3"] is State.SUSPECT


def test_a_delay_that_a_tick_has_noticed_is_counted_once() -> None:
    cluster = Cluster("n1", "n2")
    machine = cluster.machines["n1"]
    machine.tick(cluster.now + 3)
    machine.on_lag(2.9, cluster.now + 3.01)
    assert (machine.health, machine.counters["lags"]) == (1, 1)
    machine.on_lag(0.3, cluster.now + 3.5)
    assert (machine.health, machine.counters["lags"]) == (2, 2)


def test_an_isolated_node_lowers_its_health_and_slows_down() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(2)
    cluster.isolate("n1")
    cluster.run(2)
    assert cluster.machines["n1"].health > 2
    assert all(cluster.machines[name].health == 0 for name in ("n2", "n3"))


def test_a_node_reports_when_its_health_changes() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(2)
    cluster.machines["n1"].on_lag(1.0, cluster.now)
    cluster.run(0.9)
    assert [machine.members["n1"].health for machine in cluster.machines.values()] == [1] * 5
    cluster.run(2)
    assert [machine.members["n1"].health for machine in cluster.machines.values()] == [0] * 5
    assert [machine.members["n1"].refutation for machine in cluster.machines.values()] == [2] * 5


def test_an_accuser_receives_the_refutation_every_time() -> None:
    cluster = Cluster(*FIVE)
    cluster.run(5)
    machine = cluster.machines["n1"]
    for number in range(30):
        cluster.deliver("n1", Ping(*BLANK, number, "n1", (suspicion("n1"),)))
        [(receiver, ack)] = machine.drain()
        assert receiver == "n2"
        assert isinstance(ack, Ack)
        assert ack.number == number
        assert ack.rumors[0][:4] == ("n1", 1, 1, State.ALIVE)
    cluster.deliver("n1", Gossip(*BLANK, (suspicion("n1"),)))
    [(receiver, gossip)] = machine.drain()
    assert isinstance(gossip, Gossip)
    assert gossip.rumors[0][:4] == ("n1", 1, 1, State.ALIVE)
    assert machine.counters["refutations"] == 1


def test_two_halves_of_a_cluster_merge_after_a_partition() -> None:
    cluster = Cluster("n1", "n2", "n3", "n4", "n5", "n6")
    cluster.run(2)
    cluster.isolate("n1", "n2", "n3")
    cluster.run(40)
    assert cluster.states("n1")["n4"] is cluster.states("n4")["n1"] is State.DEAD
    cluster.cut.clear()
    cluster.events.clear()
    cluster.run(10)
    assert cluster.all_see_all_alive()
    assert {event.name for event in cluster.events_of("n1", MemberAlive) if isinstance(event, MemberAlive)} == {
        "n4",
        "n5",
        "n6",
    }


# -- incarnations ------------------------------------------------------------------------------------------------


def test_a_new_node_that_has_one_address_is_soon_in_all_views() -> None:
    cluster = Cluster("n1", "n2", "n3", "n4")
    cluster.run(2)
    cluster.start("n5")
    cluster.adopt("n5", "n1")
    cluster.run(2)
    for name, machine in cluster.machines.items():
        assert sorted(machine.members) == [*FIVE]
        assert machine.peer_of("n5") == "n5:7702"
        if name != "n5":
            assert cluster.events_of(name, MemberJoined)[-1] == MemberJoined("n5", 1)
    assert machine.peer_of("n6") is None


def test_a_later_incarnation_replaces_a_dead_one_when_the_table_contains_it() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.run(2)
    cluster.paused.add("n3")
    cluster.run(10)
    assert cluster.states("n1")["n3"] is State.DEAD
    zombie = cluster.machines["n3"]
    cluster.paused.clear()
    cluster.start("n3", incarnation=7)
    cluster.adopt("n3", "n1", "n2")
    cluster.run(0.5)
    assert cluster.machines["n1"].members["n3"].incarnation == 1
    assert cluster.machines["n1"].counters["unregistered incarnations"] > 0
    cluster.adopt("n1", "n3")
    cluster.adopt("n2", "n3")
    assert cluster.events_of("n1", MemberJoined)[-1] == MemberJoined("n3", 7)
    assert cluster.states("n1")["n3"] is State.ALIVE
    cluster.run(3)
    assert cluster.all_see_all_alive()
    news = cluster.machines["n2"].members["n3"]
    later = Rumor("n3", news.incarnation, news.refutation, State.ALIVE, "", 0, None)
    gossip = Gossip(*BLANK, (later,))
    gossip.sender = "n2"
    assert zombie.receive(gossip, cluster.now) == [NewerIncarnationSeen(7)]
    assert zombie.receive(gossip, cluster.now) == []
    assert zombie.adopt([("n3", 8, profile_of("n3"))], cluster.now) == []
    assert zombie.members["n3"].incarnation == 1, "the table decides which incarnation of this node is valid"


def test_a_message_of_an_older_incarnation_is_ignored() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.machines["n1"].adopt([("n2", 4, profile_of("n2"))], cluster.now)
    assert cluster.deliver("n1", Gossip(*BLANK, (suspicion("n3"),)), source=3) == []
    assert cluster.deliver("n1", Gossip(*BLANK, (suspicion("n3"),)), sender="n1") == []
    assert cluster.machines["n1"].counters["messages of an earlier incarnation"] == 2
    assert cluster.deliver("n1", Gossip(*BLANK, (suspicion("n3"),)), source=4) == [MemberSuspected("n3", 1)]


def test_the_table_restores_no_older_incarnation_and_ends_no_suspicion() -> None:
    cluster = Cluster("n1", "n2", "n3")
    machine = cluster.machines["n1"]
    cluster.deliver("n1", Gossip(*BLANK, (suspicion("n3"),)))
    assert machine.adopt([("n3", 1, profile_of("n3")), ("n2", 0, profile_of("n2"))], cluster.now) == []
    assert cluster.states("n1")["n3"] is State.SUSPECT
    assert machine.members["n2"].incarnation == 1


def test_a_member_without_an_address_is_pinged_when_the_table_has_its_address() -> None:
    cluster = Cluster("n1")
    cluster.deliver("n1", Gossip(*BLANK, (Rumor("n9", 2, 0, State.ALIVE, "", 0, None),)))
    machine = cluster.machines["n1"]
    assert machine.next_deadline() == inf
    machine.adopt([("n9", 2, profile_of("n9"))], cluster.now)
    assert machine.peer_of("n9") == "n9:7702"
    assert machine.next_deadline() < inf
