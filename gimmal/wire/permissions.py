"""The names of the permissions that a command can require of a client, such as `read`, `write` and `admin`.

`access.toml` grants permissions for names. The row of a command (`gimmal.wire.commands`) says which permission a client
needs for every name in the command. Clients with the permission `ADMIN` may send every command.
"""

from typing import Final

READ: Final = "read"
WRITE: Final = "write"
PRODUCE: Final = "produce"
CONSUME: Final = "consume"
PUBLISH: Final = "publish"
SUBSCRIBE: Final = "subscribe"
ADMIN: Final = "admin"

FOR_NAMES: Final = (READ, WRITE, PRODUCE, CONSUME, PUBLISH, SUBSCRIBE)
"""The permissions that are granted for names of keys, queues or channels. `ADMIN` is granted or not."""

ANY_WRITE: Final = (WRITE, PRODUCE, CONSUME)
"""For a command without names that prepares writes: one of these permissions is enough, for any name."""
