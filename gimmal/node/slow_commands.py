"""Chooses the slow or large commands that a node logs, as SLOWLOG and COMMANDLOG of Valkey list them.

A command is slow from its arrival to its reply, so with replication, the disk and locks. One large command makes many
others slow. So a line names the worst command of a period, and that is the largest one before the slowest one.
"""

import math
from collections.abc import Callable
from typing import Final

from gimmal.node.clients import Caller, size_of_result
from gimmal.store.missing_ttl import TTL_VARIANTS
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS, ENTRY_BYTES
from gimmal.wire.limits import TIMEOUT_MAX_S
from gimmal.wire.quoting import quoted

SLOW_S: Final = 0.1
LARGE_BYTES: Final = 1024 * 1024

_HARMLESS_BYTES: Final = 64 * 1024  # among smaller commands, the slowest is the worst
_LINE_EVERY_S: Final = 10.0
_PLAIN_CODES: Final = {code: plain for plain, code in TTL_VARIANTS.items()}  # what the client has sent


class SlowCommands:
    """The worst command since the last line. The server sets `clock` to that of `Instant.seconds`, and `describe`."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] = float
        self.describe: Callable[[bytes], str] = bytes.hex  # a client, by its connection
        self._expects_large_until_s = -math.inf  # otherwise quick writes are not measured, which would cost time
        self._count = 0
        self._worst = 0, 0.0
        self._text = ""
        self._logged_at_s = -math.inf

    def on_large_request(self, now_s: float) -> None:
        """Record that a request of `LARGE_BYTES` has arrived."""
        self._expects_large_until_s = now_s + TIMEOUT_MAX_S

    def on_written(self, caller: Caller, command: Command, result: object) -> None:
        """Record the reply to a write."""
        now_s = self.clock()
        if now_s - caller.arrived_at_s >= SLOW_S or now_s < self._expects_large_until_s:
            self.on_answered(caller, command, size_of_result(result))

    def on_answered(self, caller: Caller, command: Command, reply_bytes: int) -> None:
        """Record the reply to a command that may be slow or large."""
        spec = COMMANDS[command[0]]
        took_s, request_bytes = max(0.0, self.clock() - caller.arrived_at_s), spec.size(command) - ENTRY_BYTES
        size_bytes = max(request_bytes, reply_bytes)
        if took_s < SLOW_S and size_bytes < LARGE_BYTES:
            return
        self._count += 1
        if self._count == 1 or (size_bytes // _HARMLESS_BYTES, took_s) > self._worst:
            self._worst = size_bytes // _HARMLESS_BYTES, took_s
            names = spec.names(command)
            subject = f" {quoted(names[0])}" if names else ""
            subject += f" and {len(names) - 1:,} more" if len(names) > 1 else ""
            flaw = "slow" if took_s >= SLOW_S else "large"
            code: int = command[0]
            name = COMMANDS[_PLAIN_CODES.get(code, code)].name
            self._text = (
                f"{flaw} command: {name}{subject} took {1000 * took_s:,.0f} ms, "
                f"request {request_bytes:,} bytes, reply {reply_bytes:,} bytes, client {self.describe(caller.peer)}"
            )

    def take_line(self, now_s: float) -> str:
        """Return the line to log now, or an empty text."""
        if not self._count or now_s < self._logged_at_s + _LINE_EVERY_S:
            return ""
        count, self._count, self._logged_at_s = self._count, 0, now_s
        return self._text + (f" (the worst of {count:,})" if count > 1 else "")
