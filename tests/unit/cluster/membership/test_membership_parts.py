"""The parts of the membership protocol: rumors, suspicion, health, dissemination, members and parameters."""

import random
from typing import Any

import pytest

from gimmal.cluster.membership.dissemination import Dissemination
from gimmal.cluster.membership.members import Member, Members
from gimmal.cluster.membership.parameters import MembershipParameters
from gimmal.cluster.membership.prober import LocalHealth
from gimmal.cluster.membership.rumor import REFUTATION_MAX, Profile, Rumor, State, read_rumor
from gimmal.cluster.membership.suspicion import Suspicion, Terms, timeout_s
from gimmal.cluster.table import Addresses
from gimmal.hashing import WEIGHT_MAX
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree, unpack_tree

PROFILE = Profile("10.0.0.1:7702", "a", 1, (("default", Addresses("10.0.0.1:7700", "10.0.0.1:7701")),))


def rumor(name: str = "n1", state: State = State.ALIVE, **fields: Any) -> Rumor:
    return Rumor(name, 1, 0, state, "", 0, None)._replace(**fields)


# -- rumors ---------------------------------------------------------------------------------------------------


def test_a_rumor_is_encoded_and_decoded() -> None:
    sent = rumor("n1", State.SUSPECT, refutation=3, accuser="n2", health=2, profile=PROFILE)
    assert read_rumor(unpack_tree(pack_tree(sent))) == sent


@pytest.mark.parametrize(
    "profile",
    [
        (),
        ("10.0.0.1:7702", "a", 1),
        (1, "a", 1, ()),
        ("x" * 5_000, "a", 1, ()),
        ("x", b"a", 1, ()),
        ("x", "a", True, ()),
        ("x", "a", 0, ()),
        ("x", "a", WEIGHT_MAX + 1, ()),
        ("x", "a", 1, None),
        ("x", "a", 1, ((),)),
        ("x", "a", 1, (("default", ("one",)),)),
        ("x", "a", 1, (("default", ("one", 2)),)),
        ("x", "a", 1, ((None, ("one", "two")),)),
        ("x", "a", 1, (("default", ("one", "two")),) * (limits.NETWORKS_MAX + 1)),
        ("x" * 257, "a", 1, ()),
        ("x", "a", 1, (("default", ("one", "x" * 257)),)),
        ("x", "a", 1, tuple((f"n{number}", ("o" * 256, "t" * 256)) for number in range(limits.NETWORKS_MAX))),
    ],
)
def test_a_rumor_with_a_malformed_profile_is_refused(profile: Any) -> None:
    assert read_rumor(rumor(profile=profile)) is None


@pytest.mark.parametrize(
    "fields",
    [
        {"name": ""},
        {"refutation": REFUTATION_MAX + 1},
        {"refutation": REFUTATION_MAX, "state": State.DEAD},
        {"incarnation": limits.INDEX_MAX + 1},
        {"state": 3},
    ],
)
def test_an_impossible_rumor_is_refused(fields: dict[str, Any]) -> None:
    assert read_rumor(rumor()._replace(**fields)) is None


def test_a_later_incarnation_overrides_a_refutation_which_overrides_a_suspicion() -> None:
    in_order = [
        rumor(state=State.ALIVE),
        rumor(state=State.SUSPECT),
        rumor(state=State.DEAD),
        rumor(refutation=1),
        rumor(state=State.DEAD, refutation=1),
        rumor(incarnation=2),
    ]
    assert [sent[1:4] for sent in in_order] == sorted(sent[1:4] for sent in in_order)


# -- suspicion ------------------------------------------------------------------------------------------------

TERMS = Terms(min_s=2.0, max_s=8.0, confirmations=3, accuser_pings=2, observer_pings=3, interval_s=0.5)


def test_a_suspicion_timeout_shrinks_with_the_logarithm_of_its_confirmations() -> None:
    lengths = [timeout_s(confirmed, TERMS) for confirmed in range(6)]
    assert lengths[:4] == pytest.approx([8.0, 5.0, 3.245, 2.0], abs=0.001)
    assert lengths[4:] == [2.0, 2.0]
    assert timeout_s(0, TERMS._replace(confirmations=0)) == 2.0


def course(suspicion: Suspicion) -> tuple[list[float], float]:
    """Run a suspicion to its end; return when the member was pinged, and when it was declared dead."""
    calls = []
    while not suspicion.has_expired(suspicion.due_at):
        calls.append(suspicion.due_at)
        suspicion.on_pinged(suspicion.due_at)
    return calls, suspicion.due_at


def test_the_accuser_pings_before_the_timeout_and_the_other_members_after_it() -> None:
    assert course(Suspicion("n2", TERMS, 10.0, is_own=True)) == ([17.0, 17.5], 18.0)
    assert course(Suspicion("n2", TERMS, 10.0, is_own=False)) == ([18.0, 18.5, 19.0], 19.5)


def test_a_later_accuser_waits_no_longer_than_the_first() -> None:
    suspicion = Suspicion("n2", TERMS, 10.0, is_own=False)
    assert suspicion.confirm("n3", 10.5, is_own=True)
    assert course(suspicion) == ([14.0, 14.5], 15.0)


def test_an_accuser_counts_once_and_the_number_of_accusers_is_limited() -> None:
    suspicion = Suspicion("n2", TERMS, 10.0, is_own=True)
    assert not suspicion.confirm("n2", 10.0, is_own=False)
    assert [suspicion.confirm(name, 10.0, is_own=False) for name in ("n3", "n4", "n3", "n5", "n6")] == [
        True,
        True,
        False,
        True,
        False,
    ]
    assert suspicion.accusers == ("n2", "n3", "n4", "n5")
    assert course(suspicion) == ([11.0, 11.5], 12.0)


def test_a_member_gets_its_last_ping_even_if_the_timeout_passes_in_one_step() -> None:
    suspicion = Suspicion("n2", TERMS, 10.0, is_own=True)
    for name in ("n3", "n4", "n5"):
        suspicion.confirm(name, 16.0, is_own=False)
    assert suspicion.due_at == 16.0
    assert course(suspicion) == ([16.0, 16.5], 17.0)


def test_time_in_which_no_reply_could_arrive_does_not_count() -> None:
    suspicion = Suspicion("n2", TERMS, 10.0, is_own=True)
    suspicion.on_pinged(17.0)
    suspicion.postpone(3.0)
    assert course(suspicion) == ([20.5], 21.0)


# -- health ---------------------------------------------------------------------------------------------------


def test_health_is_limited_and_extends_timeouts() -> None:
    health = LocalHealth(8)
    health.improve()
    assert (health.score, health.scale_timeout(0.2)) == (0, 0.2)
    health.worsen(3)
    health.worsen()
    assert (health.score, health.scale_timeout(0.2)) == (4, 1.0)
    health.worsen(100)
    assert health.score == 8
    health.improve()
    assert health.score == 7


# -- parameters -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("size", "min_s", "times"), [(1, 1.5, 3), (2, 1.5, 3), (10, 1.5, 6), (100, 3.0, 9)])
def test_suspicion_timeouts_and_retransmissions_grow_with_the_logarithm_of_the_cluster(
    size: int, min_s: float, times: int
) -> None:
    parameters = MembershipParameters()
    assert parameters.min_suspicion_s(size) == pytest.approx(min_s)
    assert parameters.retransmissions(size) == times


# -- dissemination --------------------------------------------------------------------------------------------


def test_a_rumor_is_sent_a_limited_number_of_times() -> None:
    dissemination = Dissemination(1_200)
    dissemination.add(rumor())
    assert [len(dissemination.take(f"n{number}", 3, may_repeat=True)) for number in range(5)] == [1, 1, 1, 0, 0]
    assert not dissemination


def test_a_rumor_is_sent_once_to_each_member_but_gossip_may_repeat_it() -> None:
    dissemination = Dissemination(1_200)
    dissemination.add(rumor())
    assert dissemination.take("n2", 9, may_repeat=False) == (rumor(),)
    assert dissemination.take("n2", 9, may_repeat=False) == ()
    assert dissemination.take("n2", 9, may_repeat=True) == (rumor(),)
    assert dissemination.take("n3", 9, may_repeat=False) == (rumor(),)


def test_a_newer_rumor_replaces_an_older_one_of_the_same_member() -> None:
    dissemination = Dissemination(1_200)
    dissemination.add(rumor("n1", State.SUSPECT, accuser="n2"))
    dissemination.add(rumor("n2"))
    dissemination.add(rumor("n1", refutation=1))
    assert set(dissemination.take("n3", 9, may_repeat=True)) == {rumor("n1", refutation=1), rumor("n2")}


def test_suspicions_of_several_accusers_are_kept_until_they_are_refuted() -> None:
    dissemination = Dissemination(1_200)
    accusations = [rumor("n1", State.SUSPECT, accuser=accuser) for accuser in ("n2", "n3", "n2")]
    for accusation in accusations:
        dissemination.add(accusation)
    assert len(dissemination) == 2
    dissemination.add(rumor("n1", State.SUSPECT, refutation=1, accuser="n4"))
    assert len(dissemination) == 1
    dissemination.add(rumor("n1", State.DEAD, refutation=1, accuser="n2"))
    assert [sent.state for sent in dissemination.take("n5", 9, may_repeat=True)] == [State.DEAD]


def test_an_unsent_profile_is_added_to_a_newer_rumor_of_the_same_incarnation() -> None:
    dissemination = Dissemination(1_200)
    dissemination.add(rumor(profile=PROFILE))
    dissemination.add(rumor(state=State.SUSPECT, accuser="n2"))
    dissemination.add(rumor(refutation=1))
    assert dissemination.take("n3", 9, may_repeat=True) == (rumor(refutation=1, profile=PROFILE),)
    dissemination.add(rumor(incarnation=2))
    assert dissemination.take("n3", 9, may_repeat=True) == (rumor(incarnation=2),)


def test_the_least_sent_rumor_goes_first_within_the_size_budget_of_a_message() -> None:
    size = len(pack_tree(rumor("n00")))
    dissemination = Dissemination(4 * size + size // 2)
    names = [f"n{number:02}" for number in range(10)]
    for name in names:
        dissemination.add(rumor(name))
    rounds = [[sent.name for sent in dissemination.take("n99", 99, may_repeat=True)] for _ in range(5)]
    assert [len(sent) for sent in rounds] == [4] * 5
    told_of = [name for sent in rounds for name in sent]
    assert {told_of.count(name) for name in names} == {2}


def test_a_rumor_longer_than_the_budget_is_sent_alone() -> None:
    dissemination = Dissemination(40)
    dissemination.add(rumor("n1", profile=PROFILE))
    dissemination.add(rumor("n2"))
    messages = [dissemination.take("n9", 1, may_repeat=True) for _ in range(3)]
    assert sorted(sent.name for message in messages for sent in message) == ["n1", "n2"]
    assert max(map(len, messages)) == 1


# -- members -----------------------------------------------------------------------------------------------------


def view(*names: str, seed: int = 1) -> Members:
    members = Members(Member("me", 1, 0, State.ALIVE, 0, PROFILE), random.Random(seed))
    for name in names:
        members.put(Member(name, 1, 0, State.ALIVE, 0, PROFILE))
    return members


def test_each_member_is_probed_once_per_round_in_random_order() -> None:
    names = [f"n{number}" for number in range(8)]
    members = view(*names)
    rounds = [tuple(members.next_to_probe() or "" for _ in names) for _ in range(20)]
    members.next_to_probe()
    assert all(sorted(one) == names for one in rounds[1:])
    assert len(dict.fromkeys(rounds)) > 10


def test_a_round_skips_and_repeats_no_member_when_others_join_and_leave() -> None:
    members = view("n0", "n1", "n2", "n3", "n4")
    while members.next_to_probe() != members.reachable[-1]:
        pass  # to the end of a round
    asked = [members.next_to_probe(), members.next_to_probe()]
    gone = asked[0] or ""
    members.put(members.all[gone]._replace(state=State.DEAD))
    members.put(Member("n5", 1, 0, State.ALIVE, 0, PROFILE))
    while len(asked) < 5:
        asked.append(members.next_to_probe())
    assert {"n0", "n1", "n2", "n3", "n4"} <= {*asked, *members.reachable}
    assert len(dict.fromkeys(asked)) == 5


def test_dead_members_and_those_without_an_address_are_not_probed() -> None:
    members = view("n1")
    members.put(Member("n2", 1, 0, State.ALIVE, 0, None))
    members.put(Member("n3", 1, 0, State.DEAD, 0, PROFILE))
    members.put(Member("n4", 1, 0, State.DEAD, 0, None))
    members.put(Member("n5", 1, 0, State.SUSPECT, 0, PROFILE))
    assert sorted(members.reachable) == ["n1", "n5"]
    assert members.dead == ["n3", "n4"]
    members.put(Member("n2", 1, 0, State.ALIVE, 0, PROFILE))
    members.put(Member("n3", 1, 1, State.ALIVE, 0, PROFILE))
    assert sorted(members.reachable) == ["n1", "n2", "n3", "n5"]
    assert members.dead == ["n4"]


def test_a_random_selection_leaves_out_the_excluded_member() -> None:
    members = view("n1", "n2", "n3")
    assert sorted(members.some(3, "n2")) == ["n1", "n3"]
    assert len(members.some(2)) == 2
    assert view().some(3) == []
    assert view().next_to_probe() is None


def test_the_digest_depends_on_states_and_incarnations_only() -> None:
    members, other = view("n1", "n2", seed=1), view("n2", "n1", seed=2)
    assert members.digest() == other.digest()
    assert len(members.digest()) == 8
    seen = [members.digest()]
    for changes in ({"refutation": 1}, {"state": State.SUSPECT}, {"incarnation": 2}, {"profile": None}):
        members.put(members.all["n1"]._replace(**changes))
        seen.append(members.digest())
    assert len(dict.fromkeys(seen)) == len(seen)
