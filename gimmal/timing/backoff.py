"""Exponential backoff for everything that is retried: requests, connections, subscriptions."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from random import Random

_DOUBLINGS_MAX: Final = 64
"""Keeps the power within the range of a float."""


def backoff_s(attempts: int, first_s: float, longest_s: float, rng: "Random | None" = None) -> float:
    """Return the pause in seconds before the next attempt, after `attempts` doublings of `first_s`.

    The pause is `p = min(longest_s, first_s * 2 ** attempts)`. With `rng`, it is drawn from [p / 2, p], so that many
    clients do not retry at the same time. This is "equal jitter" in M. Brooker, "Exponential Backoff and Jitter",
    AWS Architecture Blog, 2015; for "full jitter", draw from [0, p].
    """
    pause_s = min(longest_s, first_s * 2.0 ** min(attempts, _DOUBLINGS_MAX))
    return pause_s if rng is None else rng.uniform(pause_s / 2, pause_s)
