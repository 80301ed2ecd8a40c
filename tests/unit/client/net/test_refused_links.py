"""When a client replaces the sockets of nodes that may have refused its key."""

from itertools import pairwise
from random import Random

import pytest

from gimmal.client.core.machine import ClientCore
from gimmal.client.net import diagnosis
from gimmal.client.net.diagnosis import RefusedLinks, WrongKey
from gimmal.security.key_pairs import ClientKey, KeyPair

NODE = "127.0.0.1:7700"


class Examined:
    """The result of a diagnosis."""

    answer = "no reply"

    def __init__(self, *_: object) -> None:
        pass

    def reason(self, address: str) -> str:
        return self.answer


def replacements(seconds: int) -> tuple[ClientCore, RefusedLinks, list[float]]:
    """Return the times at which the socket of a node that is never ready is replaced."""
    core = ClientCore([NODE], None, Random(0), 0.0)
    links = RefusedLinks(ClientKey("web", KeyPair(b"", b""), (b"",)))
    times = [step / 4 for step in range(4 * seconds) if links.check(core, step / 4)]
    return core, links, times


@pytest.fixture(autouse=True)
def examined(monkeypatch: pytest.MonkeyPatch) -> type[Examined]:
    monkeypatch.setattr(diagnosis, "Diagnosis", Examined)
    return Examined


def test_pauses_grow_beyond_the_time_of_a_handshake() -> None:
    """With short ones, a client would never connect to a node that is slow to answer."""
    _, _, times = replacements(60)
    pauses = [later - earlier for earlier, later in zip([0.0, *times], times, strict=False)]
    assert pauses[0] == 2.0
    assert pauses == sorted(pauses)
    assert pauses[-1] == 5.0


def test_a_refused_key_is_tried_every_2_s_and_is_the_reason_of_errors(
    examined: type[Examined], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(examined, "answer", WrongKey("it does not accept the credentials"))
    core, links, times = replacements(60)
    assert {later - earlier for earlier, later in pairwise(times)} == {2.0}
    assert core.why_not_ready == f"{NODE}: it does not accept the credentials"
    core.on_ready(NODE)
    assert links.check(core, 61.0) == []
    assert not core.why_not_ready
