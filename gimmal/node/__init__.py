"""The server process of gimmal: its logic without I/O (`core`), and the layer with sockets and clocks (`server`)."""

import logging

from gimmal.security.escaping import escape_record

logging.getLogger("gimmal.node").addFilter(escape_record)
