"""Enters and leaves the context managers of `App.lifespan`, for a worker process or for `App.drain`."""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, Self


class Lifespans:
    """One `task` enters and leaves them all, as a task group requires. It ends before `leave` only after an error."""

    def __init__(self, functions: Sequence[Callable[[], Any]]) -> None:
        self._has_entered = asyncio.Future[None]()
        self._may_leave = asyncio.Event()
        self.task = asyncio.create_task(self._hold(functions))

    @classmethod
    async def enter(cls, functions: Sequence[Callable[[], Any]]) -> Self:
        lifespans = cls(functions)
        await asyncio.wait([lifespans._has_entered, lifespans.task], return_when=asyncio.FIRST_COMPLETED)
        if lifespans.task.done():
            lifespans.task.result()
        return lifespans

    async def leave(self) -> None:
        self._may_leave.set()
        await self.task

    async def _hold(self, functions: Sequence[Callable[[], Any]]) -> None:
        async with AsyncExitStack() as stack:
            for function in functions:
                if isinstance(manager := function(), AbstractAsyncContextManager):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            self._has_entered.set_result(None)
            # The loop refers to its tasks only weakly. The timer of `wait_for` keeps this one from being collected.
            await asyncio.wait_for(self._may_leave.wait(), math.inf)
