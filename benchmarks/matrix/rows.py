"""What a row of the matrix is. Making one starts no server and calls nothing."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Literal, TypeAlias, TypeVar

T = TypeVar("T")

Step: TypeAlias = Callable[[Any], Any]
"""Takes a client. If it returns an awaitable or an iterator, that is run to its end."""

VALUE = b"v" * 100


@dataclass(frozen=True)
class Call:
    """What one system does in a row. `fill` runs once for each store, and `reset` before the only timed call."""

    steps: tuple[Step, ...]
    fill: Step | None = None
    reset: Step | None = None


def call(*steps: Step, fill: Step | None = None, reset: Step | None = None) -> Call:
    """Return the call that consists of these steps."""
    return Call(steps, fill, reset)


@dataclass(frozen=True)
class Row:
    """A call of gimmal, and the same job on the peers. The title begins with the public calls, joined by `+`.

    The gateway runs the call of Redis, without `WAIT`. That is sent "with" each step, or "after" all in a round trip of
    its own. A row with a call on `disk` also has the interface `local`.
    """

    title: str
    ours: Call | None
    redis: Call | None = None
    through: str = "sync"
    wait: Literal["", "with", "after"] = ""
    disk: Call | None = None

    @property
    def interfaces(self) -> list[str]:
        """All interfaces of the row."""
        return self.through.split() + (["local"] if self.disk else [])

    def ours_through(self, interface: str) -> Call:
        """Return the call of gimmal."""
        chosen = self.redis if interface == "gw" else self.ours
        assert chosen is not None, self.title
        return chosen

    def peer_through(self, interface: str) -> Call | None:
        """Return the call of the peer; None if it has nothing similar."""
        if interface == "local":
            return self.disk
        if self.redis is None or not self.wait:
            return self.redis
        steps = self.redis.steps
        after = (*steps, lambda redis: redis.wait(2, 0))
        return replace(self.redis, steps=tuple(map(with_wait, steps)) if self.wait == "with" else after)


def with_wait(step: Step) -> Step:
    """Return the step that sends the commands of another one together with a `WAIT`."""
    return lambda redis: step(redis.pipeline(transaction=False)).execute_command("WAIT", 2, 0).execute()


def pipelined(step: Step, *, transaction: bool = False) -> Step:
    """Return the step that sends the commands of another one together."""

    def run(redis: Any) -> Any:
        pipeline = redis.pipeline(transaction=transaction)
        step(pipeline)
        return pipeline.execute()

    return run


def batches(items: Iterable[T], size: int = 1_000) -> Iterator[list[T]]:
    """Yield lists of at most `size` items."""
    left = iter(items)
    while batch := list(islice(left, size)):
        yield batch


def nothing(client: Any) -> None:
    """The reset of a call that is too long to repeat."""
