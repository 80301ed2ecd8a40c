from random import Random

from gimmal.timing.backoff import Backoff, backoff_s


def test_the_pause_doubles_up_to_the_longest() -> None:
    assert [backoff_s(attempts, 0.5, 3.0) for attempts in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]


def test_a_large_number_of_attempts_does_not_overflow() -> None:
    assert backoff_s(10**6, 0.01, 2.0) == 2.0


def test_a_random_pause_is_between_half_and_the_full_pause() -> None:
    rng = Random(1)
    pauses_s = [backoff_s(1, 0.5, 3.0, rng) for _ in range(1000)]
    assert 0.5 <= min(pauses_s) < 0.55
    assert 0.95 < max(pauses_s) <= 1.0


def test_a_policy_doubles_its_first_pause_up_to_its_longest() -> None:
    policy = Backoff(first_s=0.5, longest_s=3.0)
    assert [policy.pause_s(attempts) for attempts in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    assert 0.5 <= policy.pause_s(1, Random(1)) < 1.0
