"""A node: its core without I/O (`core`), and the I/O layer with sockets and clocks (`server`)."""

import logging

from gimmal.security.escaping import escape_record

logging.getLogger("gimmal.node").addFilter(escape_record)
