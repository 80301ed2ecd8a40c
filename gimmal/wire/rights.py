"""The rights that a client needs for each command, and the names for which it needs them.

`access.toml` grants rights for names. A client needs one of the rights of `RIGHTS_BY_CODE` for every name in the
command. Clients with the right `ADMIN` may send every command.
"""

from typing import Final

from gimmal.types import Command
from gimmal.wire import commands, queue_commands
from gimmal.wire.queue_commands import queue_of

READ: Final = "read"
WRITE: Final = "write"
PRODUCE: Final = "produce"
CONSUME: Final = "consume"
PUBLISH: Final = "publish"
SUBSCRIBE: Final = "subscribe"
ADMIN: Final = "admin"

FOR_NAMES: Final = (READ, WRITE, PRODUCE, CONSUME, PUBLISH, SUBSCRIBE)
"""The rights that are granted for names of keys, queues or channels. `ADMIN` is granted or not."""

_QUEUE_USER: Final = (PRODUCE, CONSUME)

RIGHTS_BY_CODE: Final[dict[int, tuple[str, ...]]] = {
    commands.GET: (READ,),
    commands.GET_MANY: (READ,),
    commands.EXISTS: (READ,),
    commands.TTL: (READ,),
    commands.SCAN: (READ,),
    commands.COUNT: (READ,),
    commands.SET: (WRITE,),
    commands.SET_MANY: (WRITE,),
    commands.DELETE: (WRITE,),
    commands.DELETE_MANY: (WRITE,),
    commands.SET_TTL: (WRITE,),
    commands.PERSIST: (WRITE,),
    commands.INCR: (WRITE,),
    commands.DELETE_PREFIX: (WRITE,),
    commands.PUBLISH: (PUBLISH,),
    commands.OPEN_SESSION: (),
    queue_commands.DECLARE: _QUEUE_USER,
    queue_commands.DESCRIBE: _QUEUE_USER,
    queue_commands.QUEUE_STATS: _QUEUE_USER,
    queue_commands.LIST_QUEUES: _QUEUE_USER,
    queue_commands.PRODUCE: (PRODUCE,),
    queue_commands.CANCEL_MESSAGE: (PRODUCE,),
    queue_commands.CREATE_GROUP: (CONSUME,),
    queue_commands.CONSUME: (CONSUME,),
    queue_commands.CANCEL: (CONSUME,),
    queue_commands.ACK: (CONSUME,),
    queue_commands.NACK: (CONSUME,),
    queue_commands.RELEASE: (CONSUME,),
    queue_commands.EXTEND: (CONSUME,),
    queue_commands.DEAD_LETTERS: (CONSUME,),
    queue_commands.REDRIVE: (ADMIN,),
    queue_commands.PURGE: (ADMIN,),
    queue_commands.PURGE_DEAD_LETTERS: (ADMIN,),
    queue_commands.DELETE_GROUP: (ADMIN,),
    queue_commands.DELETE_QUEUE: (ADMIN,),
    queue_commands.UPDATE: (ADMIN,),
    commands.READ_STATE: (ADMIN,),
    commands.LOAD: (ADMIN,),
    commands.SKIP_NUMBERS: (ADMIN,),
    queue_commands.LOAD_QUEUE: (ADMIN,),
    queue_commands.LOAD_MESSAGES: (ADMIN,),
    queue_commands.LOAD_DEDUP_IDS: (ADMIN,),
}
"""For each code that a client may send: the rights of which one is enough. Without any, every client may send it."""

_WITH_PREFIX: Final = frozenset([commands.SCAN, commands.COUNT, commands.DELETE_PREFIX])


def prefix_of(command: Command) -> bytes | None:
    """Return the prefix of a command that concerns all names with it; None if it concerns single names."""
    if command[0] in _WITH_PREFIX:
        prefix: bytes = command[1]
        return prefix
    return b"" if command[0] == queue_commands.LIST_QUEUES else None


def names_of(command: Command) -> tuple[bytes, ...]:
    """Return the keys, the queue or the channel of a command without a prefix."""
    return (queue_of(command[1]),) if command[0] in queue_commands.CODES else commands.keys_of(command)
