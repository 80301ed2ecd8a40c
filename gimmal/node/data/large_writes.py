"""Announces the writes of so many keys that a slow replica could count as failed while it applies one."""

from gimmal.node.leader.component import Component, Write
from gimmal.node.leader.leadership import Leadership
from gimmal.wire.commands import COMMANDS, extra_time_s


class LargeWrites(Component):
    """Does for each write that `may_be_large` what `TransactionLeader` does for a large transaction."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.prepares = [code for code, spec in COMMANDS.items() if spec.large_level]

    def on_proposed(self, write: Write) -> None:
        self.leadership.busy_s += extra_time_s([write.command])
