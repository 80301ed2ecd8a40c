"""Adds the keys of clients to the text of `access.toml`, and keeps its comments."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from gimmal.errors import ConfigError
from gimmal.security.access import KEYS, Access
from gimmal.security.key_pairs import encode
from gimmal.wire.permissions import ADMIN, FOR_NAMES, SUBSCRIBE

_HEADER: Final = (
    "# The clients of a gimmal cluster and their permissions: the same file on all nodes. It has no secrets.\n"
    "# read and write are for keys, produce and consume for queues, publish and subscribe for channels: names, or\n"
    '# prefixes such as "page:*". What is not granted is not allowed.\n'
)
_BARE: Final = re.compile(r"[A-Za-z0-9_-]+")


def with_key(text: str, name: str, key: bytes, grants: Mapping[str, Sequence[str] | bool]) -> str:
    """Return the text with one more public key for a client, which gets a new entry if it has none.

    `grants` has the names for each permission, or True for `subscribe` and `admin`.

    Raises:
        ValueError: the text is invalid, or a grant is.
        ConfigError: the client has an entry with a form that this function cannot change, or other permissions were
            given.
    """
    before = Access.parse(text)
    client = before.clients.get(name)
    if client is None:
        changed = f"{text or _HEADER}{'' if not text or text.endswith(chr(10)) else chr(10)}{_entry(name, key, grants)}"
        Access.parse(changed)
        return changed
    if any(grants.values()):
        raise ConfigError(f"client {name!r} has permissions already: change them in the access file")
    changed = _add_key(text, name, encode(key))
    wanted = {**before.clients, name: replace(client, keys=(*client.keys, key))}
    if changed == text or Access.parse(changed).clients != wanted:
        raise ConfigError(f'add "{encode(key)}" to the public keys of client {name!r} in the access file yourself')
    return changed


def _table(name: str) -> str:
    return f"[clients.{name}]" if _BARE.fullmatch(name) else f'[clients."{name}"]'


def _entry(name: str, key: bytes, grants: Mapping[str, Sequence[str] | bool]) -> str:
    lines = ["", _table(name), f'{KEYS} = ["{encode(key)}"]']
    if grants.get(ADMIN):
        return "\n".join([*lines, f"{ADMIN} = true", ""])
    for permission in FOR_NAMES:
        names = ["*"] if permission == SUBSCRIBE and grants.get(permission) is True else grants.get(permission) or ()
        if isinstance(names, bool | str):  # the characters of "news.*" would grant "*"
            raise ValueError(f"{permission!r} must be a list of strings")
        lines.append(f"{permission} = [{', '.join(map(_quoted, names))}]")
    return "\n".join([*lines, ""])


def _quoted(text: str) -> str:
    if "'" in text or not text.isprintable():
        raise ValueError(f"write {text!r} into the access file yourself: it has special characters")
    return f'"{text}"' if not {'"', "\\"} & set(text) else f"'{text}'"


def _add_key(text: str, name: str, key: str) -> str:
    """Add a key to the list behind the name of a client, if it has the usual form."""
    pattern = rf"(^{re.escape(_table(name))}.*(?:\n(?!\[).*)*?\n{KEYS}\s*=\s*\[[^\]]*?)(\s*,?\s*\])"

    def extended(found: re.Match[str]) -> str:
        before, _ = found.groups()
        separator = "" if before.endswith("[") else ", "
        return f'{before}{separator}"{key}"]'

    return re.sub(pattern, extended, text, count=1, flags=re.MULTILINE)
