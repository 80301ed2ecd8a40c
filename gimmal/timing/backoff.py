"""The pauses before a retry: three fixed pauses, and three policies for exponential backoff.

Use a fixed pause if one component retries, and an attempt costs little. Use a `Backoff` if many clients may retry at
once. A module has a pause of its own only for a reason, which it states beside the constant.
"""

from dataclasses import dataclass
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


@dataclass(frozen=True, slots=True)
class Backoff:
    """A pause that begins at `first_s` seconds, and doubles with each attempt up to `longest_s`."""

    first_s: float
    longest_s: float

    def pause_s(self, attempts: int, rng: "Random | None" = None) -> float:
        """Return the pause after `attempts` doublings. With `rng`, it has jitter: see `backoff_s`."""
        return backoff_s(attempts, self.first_s, self.longest_s, rng)


QUICK_RETRY_S: Final = 0.05
"""For an obstacle that is usually gone after a few turns of a node, such as a full buffer or a busy node."""

STANDARD_RETRY_S: Final = 0.2
"""For an obstacle that ends with a failover or a restart, which take a second or two. This pause adds little."""

SLOW_RETRY_S: Final = 1.0
"""For an obstacle that may last for minutes, such as a full disk, or a cluster that waits for its operator."""

STANDARD_BACKOFF: Final = Backoff(0.02, 1.0)
"""For a request that was refused or has failed. The maximum is low, so that work continues soon after an outage."""

OVERLOAD_BACKOFF: Final = Backoff(STANDARD_BACKOFF.first_s, 8.0)
"""For a request to an overloaded node. The maximum is high, because each attempt adds to the work of that node."""

CONFLICT_BACKOFF: Final = Backoff(0.0005, 0.2)
"""For a transaction that has lost against another transaction, which usually ends within a few round trips."""
