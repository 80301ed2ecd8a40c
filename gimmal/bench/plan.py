"""The options of a run of `gimmal bench`, and the limits that keep its data small."""

import math
import secrets
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from gimmal.errors import InvalidArgument

Workload: TypeAlias = Literal["keys", "queue", "pubsub"]

NUMBER_BYTES: Final = 8
"""Each value begins with its number, which is what the checkers look at."""

_MESSAGE_BYTES: Final = 100
_SIZE_MAX: Final = 4 * 2**20
_DATA_BYTES_MAX: Final = 128 * 2**20
_PROCESSES_MAX: Final = 128
_CONCURRENCY_MAX: Final = 10_000
_DEPTH_MIN, _DEPTH_MAX = 2, 16


@dataclass(frozen=True)
class Plan:
    """What load to generate. `concurrency` and `rate` are the totals of all processes.

    Raises:
        InvalidArgument: an option is out of its range, or does not fit the others.
    """

    url: str
    workload: Workload = "keys"
    processes: int = 1
    concurrency: int = 64
    size: int | None = None
    reads: float | None = None
    rate: float | None = None
    timeout_s: float = 5.0
    prefix: str = field(default_factory=lambda: f"gimmal-bench:{secrets.token_hex(6)}:")

    def __post_init__(self) -> None:
        if not 1 <= self.processes <= _PROCESSES_MAX:
            raise InvalidArgument(f"--processes must be 1 to {_PROCESSES_MAX}")
        if not self.processes <= self.concurrency <= _CONCURRENCY_MAX:
            raise InvalidArgument(f"--concurrency must be at least --processes, and at most {_CONCURRENCY_MAX:,}")
        if self.reads is not None and self.workload != "keys":
            raise InvalidArgument(f"--reads applies only to the workload keys, not to {self.workload}")
        if not 0 <= self.read_share <= 1:
            raise InvalidArgument("--reads must be a share from 0 to 1, such as 0.9")
        if self.rate is not None and not 0 < self.rate < math.inf:
            raise InvalidArgument("--rate must be a positive number of calls per second")
        if not NUMBER_BYTES <= self.value_bytes <= _SIZE_MAX:
            raise InvalidArgument(f"--size must be {NUMBER_BYTES} to {_SIZE_MAX:,} bytes")
        if self.depth < _DEPTH_MIN:
            raise InvalidArgument(
                f"the run would store more than {_DATA_BYTES_MAX // 2**20} MiB: lower --size or --concurrency"
            )

    @property
    def read_share(self) -> float:
        """The share of reads among the calls on keys."""
        return 0.5 if self.reads is None else self.reads

    @property
    def value_bytes(self) -> int:
        """The size of a message, or of a value that is not a plain counter."""
        return _MESSAGE_BYTES if self.size is None else self.size

    @property
    def depth(self) -> int:
        """How many keys or waiting messages each caller has. Large values get fewer."""
        return min(_DEPTH_MAX, _DATA_BYTES_MAX // (self.concurrency * self.value_bytes))
