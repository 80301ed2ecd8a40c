"""Fuzzes `access.toml` of a running node. The node uses the new file, or keeps the old one and reports the problem."""

import json
import logging
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final
from unittest.mock import patch

from gimmal.node.net.authenticator import AccessControl
from gimmal.security.key_pairs import ClusterKey, KeyPair, encode
from gimmal.wire import topics
from gimmal.wire.codec import pack_tree
from gimmal.wire.permissions import FOR_NAMES
from tests.examples import command_of, specs
from tests.fuzz.mutations import ODD_VALUES, mutated, mutated_bytes

_CLUSTER: Final = ClusterKey((KeyPair(bytes(32), bytes(32)),))
_KEYS: Final = [encode(bytes([number]) * 32) for number in (1, 2, 3)]
_VALID: Final = {
    "clients": {
        "web": {"keys": _KEYS[:2], **{permission: ["page:*", "tasks"] for permission in FOR_NAMES}},
        "operator": {"keys": _KEYS[2:], "admin": True, "subscribe": True},
    }
}
_ODD_VALUES: Final = (*ODD_VALUES, "*", "**", "a*b", "\0", "\U0010ffff", "cluster", encode(bytes(32)))
_ODD_TEXTS: Final = (b"[" * 2_000, b"{a=" * 2_000, b"a." * 2_000, b"9" * 5_000, b"1979-05-27T07:32:00Z", b'"\\ud800"')


def case(rng: Random, note: Callable[[str], None]) -> Counter[str]:
    content = _changed_file(rng)
    note(repr(content))
    with TemporaryDirectory() as folder, patch.object(logging.getLogger("gimmal.node"), "disabled", True):
        file = Path(folder, "access.toml")
        file.write_bytes(_file_of(_VALID))
        access = AccessControl(_CLUSTER, file)
        before = [access.client_of(key) for key in _KEYS]
        file.write_bytes(content)
        access.reload()
    after, status = [access.client_of(key) for key in _KEYS], access.status()
    pack_tree(tuple(status.items()))
    if status["access_problem"]:
        assert after == before, "an invalid file has changed the permissions"
        assert "access.toml" in str(status["access_problem"]), "the problem does not name the file"
        return Counter(["previous permissions kept"])
    for client in filter(None, after):
        client.may(command_of(rng.choice(specs()), rng))
        client.may_subscribe_to(topics.PATTERN + b"page:*")
        pack_tree(client.explain(FOR_NAMES))
    return Counter(["accepted"])


def _changed_file(rng: Random) -> bytes:
    valid, choice = _file_of(_VALID), rng.random()
    if choice < 0.6:
        return _file_of(mutated(_VALID, rng, _ODD_VALUES))
    if choice < 0.9:
        return mutated_bytes(valid, rng)
    at = rng.choice([index + 1 for index, byte in enumerate(valid) if byte in b"=[{,"])
    return valid[:at] + rng.choice(_ODD_TEXTS) + valid[at:]


def _file_of(tree: Any) -> bytes:
    fields = tree if isinstance(tree, dict) else {"clients": tree}
    return "".join(f"{_toml(name)}={_toml(value)}\n" for name, value in fields.items()).encode()


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ",".join(f"{_toml(name)}={_toml(item)}" for name, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(_toml, value)) + "]"
    if isinstance(value, float):
        return str(value)
    return json.dumps(value.hex() if isinstance(value, bytes) else value, ensure_ascii=False)
