"""The state of one partition, and the pure functions that change and read it. No clock, no memory limit, no I/O.

`cache`, `ephemeral`, `key_scans`, `largest`, `members`, `lists`, `logs`, `missing_ttl` and each module with a `PART`
define commands. Importing this package adds them to the table of `gimmal.wire.commands`.

`docs/internals/decisions.md` gives the reasons for the design of commands, keys, queues and transactions.
"""

from gimmal.store import cache, channels, engine, ephemeral, key_scans, largest, lists, logs, members

__all__ = ["cache", "channels", "engine", "ephemeral", "key_scans", "largest", "lists", "logs", "members"]
