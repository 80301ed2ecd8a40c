"""What the log of a node, `gimmal doctor` and `QueueFull` say about a consumer group `default` that nobody reads."""

import shlex
from typing import Final

UNREAD_AFTER_S: Final = 60.0
"""A `default` without consumers is reported when a message has waited this long, and another group has finished one."""


def unread_default_text(queue: bytes) -> str:
    """Return the warning for a queue, with the command that ends it."""
    name = queue.decode(errors="backslashreplace")
    word = shlex.quote(name if name.isprintable() else "NAME")
    return (
        f"unread group: nobody consumes the group 'default' of queue {name!r}, which keeps its messages. Start its "
        f"worker. If it has none, run: gimmal queue delete-group {'-- ' * name.startswith('-')}{word} default"
    )
