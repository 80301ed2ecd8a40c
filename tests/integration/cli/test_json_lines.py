"""Keys are exported as JSON lines, and imported from them."""

import io
import json
import sys

import pytest

from gimmal.testing import LocalCluster
from tests.integration.shell import Shell

VALUES = {
    "text": "\u00e4 \x1b[0m",
    "bytes": b"\x00\xff",
    "nested": {"a": [1, None, 2.5, True], "b": {"c": b"x"}, b"\xff": 1},
    "infinite": float("inf"),
    "integer": -(2**63),
}


def test_exported_keys_are_imported(
    gimmal: Shell, gimmal_cluster: LocalCluster, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with gimmal_cluster.connect() as client:
        for name, value in VALUES.items():
            client.set(gimmal_prefix + name, value, ttl=100.0 if name == "text" else None)
        client.set(gimmal_prefix.encode() + b"\xff", "a key that is no text")
        client.set_many({f"{gimmal_prefix}many:{number}": number for number in range(500)})
        status, lines, errors = gimmal("export", gimmal_prefix)
        assert (status, errors) == (0, "")
        assert len(lines.splitlines()) == len(VALUES) + 1 + 500
        client.delete_prefix(gimmal_prefix)

        monkeypatch.setattr(sys, "stdin", io.StringIO(lines))
        assert gimmal.json("import") == (0, {"imported": len(VALUES) + 1 + 500})
        assert {name: client.get(gimmal_prefix + name) for name in VALUES} == VALUES
        assert client.get(gimmal_prefix.encode() + b"\xff") == "a key that is no text"
        assert 0 < client.ttl(gimmal_prefix + "text") <= 100
        assert client.ttl(gimmal_prefix + "bytes") == -1
        assert client.count(gimmal_prefix) == len(VALUES) + 501


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("{", "line 2: Expecting property name"),
        ("[1]", "line 2: expected"),
        ('{"key": "a"}', "line 2: expected"),
        ('{"key": "a", "value": 1, "tll": 5}', "line 2: expected"),
        ('{"key": 5, "value": 1}', "line 2: the key is no text"),
        ('{"key": "a", "value": {"base64": "*"}}', "line 2: "),
    ],
)
def test_a_malformed_line_is_an_error_with_its_number(
    gimmal: Shell, key: str, monkeypatch: pytest.MonkeyPatch, line: str, message: str
) -> None:
    good = json.dumps({"key": key, "value": 1})
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{good}\n{line}\n"))
    status, _, errors = gimmal("import")
    assert status == 2
    assert message in errors
