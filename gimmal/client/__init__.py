"""The client library, through which applications use a cluster or a local store, from threads or from asyncio.

`core` decides without I/O, `net` has the sockets, `sync` and `aio` the public classes and their loops.

An operation builds a `Call` with `commands`, or a `Flow` of several calls, and the client runs it. Operations are
written once, in `aio`; `python tools/unasync.py` generates those in `sync`. `queues` and `pubsub` contain queues and
subscriptions. The design is described in `docs/explanation/client.md`.
"""

import logging
import sys

from gimmal.security.escaping import escape_record
from gimmal.version import NEEDS_WSL

logging.getLogger("gimmal.client").addFilter(escape_record)

# Jobs and adapters import this package too. `import gimmal` must not fail, because pytest always loads the plugin.
if sys.platform == "win32":
    raise ImportError(NEEDS_WSL)
