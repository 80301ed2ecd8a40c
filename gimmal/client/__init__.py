"""The client: `core` decides without I/O, `net` has the sockets, `sync` and `aio` the public classes and their loops.

`Client` and `AsyncClient` are thin: they build a `Call` with `commands` and run it. `queues` and `pubsub` contain
queues and subscriptions. The design is described in `docs/client.md`.
"""

import logging

from gimmal.escaping import escape_record

logging.getLogger("gimmal.client").addFilter(escape_record)
