"""Escapes control characters in texts that others have chosen, for logs and terminals.

A line break in a name would otherwise forge a line of the log, and an escape sequence controls the terminal.
"""

import logging
import re
from typing import Final

_CONTROL: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f"  # C0, DEL and C1
    "\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # direction of text
    "\u2028\u2029"  # line and paragraph separators
    "\ud800-\udfff]"  # surrogates: bytes that are not UTF-8
)
_INDENT: Final = "    "


def escaped(text: str) -> str:
    """Return a text with its control characters in the form of Python strings. The result is one line."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


def escape_record(record: logging.LogRecord) -> bool:
    """Escape the message of a log record, and indent its traceback. This is a filter of loggers."""
    message = record.getMessage()
    if _CONTROL.search(message):
        record.msg, record.args = escaped(message), ()
    if record.exc_info and not record.exc_text:
        try:
            lines = logging.Formatter().formatException(record.exc_info).split("\n")
        except Exception:  # noqa: BLE001 - a user's class may raise anything, and logging does not catch it for filters
            lines, record.exc_info = ["(the traceback cannot be formatted)"], None
        record.exc_text = "\n".join(_INDENT + escaped(line) for line in lines)
    return True
