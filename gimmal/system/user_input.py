"""Reads files as editors and shells save them, and paths as people type them."""

import io
import json
import os
from pathlib import Path


def decoded(data: bytes, errors: str = "strict", newline: str | None = None) -> str:
    """Return the text of a file as editors and PowerShell save it: UTF-8 or UTF-16, with or without a byte order mark.

    `errors` and `newline` are those of `open`.

    Raises:
        UnicodeDecodeError: it has another encoding.
    """
    return io.TextIOWrapper(io.BytesIO(data), json.detect_encoding(data), errors, newline).read()


def bare(text: str) -> str:
    """Return a value without the spaces, line end or quotes that a file of variables may leave around it."""
    text = text.strip()
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def meant_path(name: str | Path, directory: Path | None = None) -> Path:
    """Return the path that a user means by a name, relative to `directory`: `bare`, and with `~` as the home directory.

    A name that exists exactly as it is typed stays so, because it may have the data of a node.
    """
    base = directory or Path()
    if os.path.lexists(base / name):
        return base / name
    return base / os.path.expanduser(bare(str(name)))
