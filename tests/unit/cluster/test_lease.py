"""The lease of a node: when it begins and ends, and which table it requires."""

from math import inf

from gimmal.cluster.lease import DRIFT_MAX, LEASE_S, MARGIN_S, Lease


def granted(*, sent_at: float = 10.0, version: int = 5) -> Lease:
    lease = Lease()
    lease.on_sent(7, sent_at)
    lease.on_granted(7, version)
    return lease


def test_a_node_without_a_grant_has_no_lease() -> None:
    lease = Lease()
    assert lease.valid_until(5) == -inf
    lease.on_sent(7, 10.0)
    assert lease.valid_until(5) == -inf


def test_a_lease_begins_when_the_heartbeat_was_sent_and_allows_for_clock_drift() -> None:
    lease = granted(sent_at=10.0)
    end = 10.0 + LEASE_S * (1 - DRIFT_MAX)
    assert lease.valid_until(5) == end


def test_the_meta_group_waits_longer_than_any_lease_with_clock_drift() -> None:
    longest = LEASE_S * (1 - DRIFT_MAX) / (1 - DRIFT_MAX)
    assert longest <= LEASE_S < LEASE_S + MARGIN_S
    assert longest <= (LEASE_S + MARGIN_S) / (1 + DRIFT_MAX)


def test_a_lease_requires_its_table_or_a_later_one() -> None:
    lease = granted(version=5)
    assert [lease.valid_until(version) > 10.1 for version in (0, 4, 5, 6)] == [False, False, True, True]


def test_an_earlier_grant_applies_until_the_later_table_arrives() -> None:
    lease = granted(sent_at=10.0, version=5)
    lease.on_sent(8, 10.5)
    lease.on_granted(8, 6)
    assert lease.valid_until(5) == 10.0 + LEASE_S * (1 - DRIFT_MAX)
    assert lease.valid_until(6) == 10.5 + LEASE_S * (1 - DRIFT_MAX)


def test_reordered_grants_do_not_shorten_a_lease() -> None:
    lease = granted(sent_at=10.0)
    lease.on_sent(8, 10.25)
    lease.on_sent(9, 10.5)
    lease.on_granted(9, 5)
    end = lease.valid_until(5)
    lease.on_granted(8, 5)
    assert lease.valid_until(5) == end


def test_a_grant_counts_once_and_only_for_a_heartbeat_that_was_sent() -> None:
    lease = granted(sent_at=10.0)
    lease.on_granted(8, 5)
    lease.on_granted(7, 5)
    assert lease.valid_until(5) == 10.0 + LEASE_S * (1 - DRIFT_MAX)


def test_a_new_incarnation_has_no_earlier_lease() -> None:
    lease = granted()
    lease.on_sent(8, 10.1)
    lease.forget()
    lease.on_granted(8, 5)
    assert lease.valid_until(5) <= 10.1


def test_a_node_without_replies_remembers_a_limited_number_of_heartbeats() -> None:
    lease = Lease()
    for number in range(10_000):
        lease.on_sent(number, 10.0)
    lease.on_granted(9_999, 5)
    assert lease.valid_until(5) > 10.1
    lease.on_granted(3, 5)
    assert lease.valid_until(5) == 10.0 + LEASE_S * (1 - DRIFT_MAX)
