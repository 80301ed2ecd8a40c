"""Operations of several calls, as flows that both clients run in the same way.

A flow is a generator without I/O. It yields a `Call` and receives its outcome, or the error is thrown in. It yields a
`BackgroundStep` for a call whose reply it does not need. Its return value is the result of the operation.

A flow also receives interrupts and cancellations as errors. It may answer an error with a last `BackgroundStep`, for
example to cancel a consume request at the node.

The body of a generator runs from its first step on. Before that step the client checks that it is open, and connects
again after a fork. So a flow may read `QueueShards.deliveries`; the function that creates the flow must not.
"""

import time
from collections.abc import Callable, Generator
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

from gimmal.client.core.calls import Call
from gimmal.client.values import Values
from gimmal.errors import GimmalError

T = TypeVar("T")

BACKGROUND_TIMEOUT_S: Final = 30.0
_MIN_TIMEOUT_S: Final = 0.001


class BackgroundStep(NamedTuple):
    """A call whose reply the flow does not need; it is retried for `BACKGROUND_TIMEOUT_S`.

    `ended` is an earlier call of the flow: the client stops waiting for its replies.
    """

    call: Call[Any]
    ended: Call[Any] | None = None


Flow: TypeAlias = Generator[Call[Any] | BackgroundStep, Any, T]


class StepTimeout:
    """The timeout of each call of a flow: `timeout` seconds for all together, or for each with `is_for_each`."""

    def __init__(self, timeout: float, *, is_for_each: bool) -> None:
        self.last_call: Call[Any] | None = None
        self._timeout = timeout
        self._give_up_at = None if is_for_each else time.monotonic() + timeout

    def timeout_of(self, call: Call[Any]) -> float:
        """Return the timeout of the next call, in seconds."""
        self.last_call = call
        if self._give_up_at is None:
            return min(call.max_timeout_s, self._timeout + call.waits_s)
        return min(call.max_timeout_s, max(_MIN_TIMEOUT_S, self._give_up_at - time.monotonic()))


class FlowCancelled(GimmalError):
    """The flow was cancelled by its `CancelToken`."""


class CancelToken:
    """Cancels a flow from another thread: interrupts the current call, and prevents the next one."""

    def __init__(self) -> None:
        self.is_stopped = False
        self.why = "the consumer was stopped"
        self._watched: tuple[Call[Any], Callable[[Call[Any], GimmalError], None]] | None = None

    def watch(self, call: Call[Any], interrupt: Callable[[Call[Any], GimmalError], None]) -> None:
        """Set the call that `stop` interrupts.

        The client checks `is_stopped` again when it starts the call, under the lock that `interrupt` takes.
        """
        call.cancel_token = self
        self._watched = call, interrupt

    def stop(self) -> None:
        """Cancel the flow: it ends with `FlowCancelled`."""
        self.is_stopped = True
        if self._watched is not None:
            call, interrupt = self._watched
            interrupt(call, FlowCancelled(self.why))


class FlowRunner(Protocol):
    """Runs a flow and returns its result.

    `timeout` is in seconds; None stands for the client's. It applies to the whole flow, or to each call with
    `is_waiting`, for a flow that waits for messages. `cancel_token` cancels the flow from another thread.
    """

    def __call__(
        self,
        flow: Flow[T],
        timeout: float | None,
        *,
        is_waiting: bool = False,
        cancel_token: CancelToken | None = None,
    ) -> T:
        """Run the flow."""


class AsyncFlowRunner(Protocol):
    """The same as `FlowRunner`, for asyncio. Cancel the task to cancel the flow."""

    async def __call__(self, flow: Flow[T], timeout: float | None, *, is_waiting: bool = False) -> T:
        """Run the flow."""


Runner = TypeVar("Runner", FlowRunner, AsyncFlowRunner)


class QueueClient(NamedTuple, Generic[Runner]):
    """The part of a client that its queues use. `consumers` are running; the client stops them when it closes."""

    run: Runner
    values: Values
    consumers: dict[Any, None]
