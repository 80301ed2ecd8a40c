"""Two encodings that overlap in time get their own bytes, whatever lets the second one begin inside the first."""

import gc
import threading
from datetime import datetime, tzinfo

import msgpack
import msgpack.fallback
import pytest

from gimmal.wire import codec

INNER = {"greeting": "Hello"}


@pytest.fixture(params=[msgpack.Packer, msgpack.fallback.Packer], ids=["installed", "pure Python"], autouse=True)
def packer(request, monkeypatch):
    monkeypatch.setattr(msgpack, "Packer", request.param)
    codec._idle_packers.clear()
    yield
    codec._idle_packers.clear()


def directly(action):
    """As a signal handler, a greenlet or the value itself does: in the same thread."""
    action()


def in_a_thread(action):
    thread = threading.Thread(target=action)
    thread.start()
    thread.join()


def in_a_finalizer(action):
    class Garbage:
        def __del__(self):
            action()

    cycle = [Garbage()]
    cycle.append(cycle)
    del cycle
    gc.collect(0)


@pytest.mark.parametrize("interrupt", [directly, in_a_thread, in_a_finalizer])
def test_an_encoding_inside_another_damages_neither(interrupt):
    inner = []

    def encode_another():
        interrupt(lambda: inner.append(codec.pack_value(INNER)))

    class Form(dict):
        def items(self):
            yield from super().items()
            encode_another()

    class Zone(tzinfo):
        def utcoffset(self, _):
            encode_another()

    codec.pack_value("so that a packer is idle")
    outer = codec.pack_value([Form(card="4111"), datetime(2030, 1, 1, tzinfo=Zone()), "ada"])
    assert codec.unpack_value(outer) == [{"card": "4111"}, datetime.fromisoformat("2030-01-01"), "ada"]
    assert inner
    assert all(codec.unpack_value(data) == INNER for data in inner)


def test_an_interrupted_encoding_leaves_nothing_for_the_next():
    class Interrupted(dict):
        def items(self):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        codec.pack_value(["4111", Interrupted(card=1)])
    assert codec.unpack_value(codec.pack_value(INNER)) == INNER
