"""The server process of gimmal: its logic without I/O (`core`), and the layer with sockets and clocks (`server`).

`docs/internals/decisions.md` gives the reasons for its design. The docstring of each subpackage names further pages.
"""

import logging

from gimmal.security.escaping import escape_record

logging.getLogger("gimmal.node").addFilter(escape_record)
