"""Values of all supported types return equal and with their type, on each way through a cluster."""

import io
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given

from gimmal import ChannelMessage, Client, NotAnInteger
from gimmal.testing import LocalCluster
from tests.harness.values import VALUES
from tests.integration.shell import Shell


def assert_stored(db: Client, values: list[Any]) -> None:
    """Check that each value is in the key and in the field with its number."""
    for number, value in enumerate(values):
        assert repr(db.get(f"key:{number}")) == repr(db.hget("hash", str(number))) == repr(value)


def test_values_return_unchanged(
    directories: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shell, values = Shell(capsys), list[Any]()
    with LocalCluster(nodes=1, partitions=4) as cluster, cluster.connect() as db, db.subscribe("news") as news:
        monkeypatch.setenv("GIMMAL_URL", cluster.seeds)
        queue = db.queue("work", shards=1, lease=600)
        queue.create_group("later")
        queue.create_group("now")

        @given(VALUES)
        @example([{"base64": "eA=="}, {"float": "inf"}, {1: datetime(2026, 7, 1, tzinfo=UTC)}])
        def write_and_read(value: Any) -> None:
            key, field = f"key:{len(values)}", str(len(values))
            db.set(key, value)
            db.hset("hash", mapping={field: value})
            queue.produce(value)
            db.publish("news", value)
            values.append(value)
            message, event = queue.consume(group="now", timeout=30), news.get(timeout=30)
            assert message is not None
            assert isinstance(event, ChannelMessage)
            queue.ack(message)
            for found in (db.get(key), db.hget("hash", field), message.payload, event.payload):
                assert repr(found) == repr(value)

        write_and_read()

        backup = str(directories / "backup")
        assert shell("backup", backup)[0] == 0
        status, lines, errors = shell("export")
        assert (status, errors) == (0, "")

        db.delete_many(list(db.scan("")))
        with monkeypatch.context() as patch:  # the import closes its input
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(lines.encode())))
            assert shell.json("import") == (0, {"imported": len(values) + 1, "kept": 0, "expired": 0})
        assert_stored(db, values)

        db.delete_many(list(db.scan("")))
        assert shell("restore", backup, "--replace")[0] == 0
        assert_stored(db, values)
        for value in values:
            message = queue.consume(group="later", timeout=30)
            assert message is not None
            assert repr(message.payload) == repr(value)


@pytest.mark.parametrize("value", [Decimal(1), timedelta(1), date(2026, 7, 1)])
def test_incr_refuses_them(gimmal_cluster: LocalCluster, key: str, value: Any) -> None:
    with gimmal_cluster.connect() as db:
        db.set(key, value)
        with pytest.raises(NotAnInteger):
            db.incr(key)
        assert repr(db.get(key)) == repr(value)


def test_the_command_line_prints_them(gimmal: Shell, gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect() as db:
        db.set(key, {"total": Decimal("1.50")})
        db.queue(key).produce(date(2026, 7, 1))
    assert gimmal("get", key) == (0, '{"total": {"$decimal": "1.50"}}\n', "")
    assert gimmal("queue", "consume", key) == (0, '{"$date": "2026-07-01"}\n', "")
