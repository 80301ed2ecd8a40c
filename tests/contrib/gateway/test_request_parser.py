"""The parser finds the same requests however their bytes are divided, and refuses a bad one before it is complete."""

import pytest

from gimmal.errors import RemoteProtocolError
from gimmal.gateway.encoding import encode
from gimmal.gateway.request_parser import OVERSIZED, RequestParser
from gimmal.gateway.resp import ARGUMENT_OVERHEAD_BYTES

_BYTES_MAX = 1_000

_REQUESTS = {
    b"*3\r\n$3\r\nset\r\n$0\r\n\r\n$4\r\n\r\n$1\r\n": [b"set", b"", b"\r\n$1"],
    b"\r\n": [],
    b"get 'a b'\n": [b"get", b"a b"],
    b"*0\r\n": [],
    b"*1\r\n$4\r\nping\r\n": [b"ping"],
}


def test_a_request_is_returned_with_its_last_byte() -> None:
    parser = RequestParser()
    for data, request in _REQUESTS.items():
        taken = []
        for byte in data:
            parser.feed(bytes([byte]))
            taken.append(parser.take(_BYTES_MAX))
        assert taken == [*[None] * (len(data) - 1), request]


def test_the_place_of_a_cut_changes_nothing() -> None:
    data = b"".join(_REQUESTS)
    for cut in range(len(data)):
        parser, taken = RequestParser(), list[list[bytes]]()
        for part in data[:cut], data[cut:]:
            parser.feed(part)
            while (request := parser.take(_BYTES_MAX)) is not None:
                taken.append(request)
        assert taken == list(_REQUESTS.values())


def test_the_limit_applies_to_each_request() -> None:
    value, parser = bytes(_BYTES_MAX - ARGUMENT_OVERHEAD_BYTES), RequestParser()
    parser.feed(b"*1\r\n$%d\r\n%b\r\n" % (len(value), value) * 2)
    assert [parser.take(_BYTES_MAX) for _ in range(3)] == [[value], [value], None]


@pytest.mark.parametrize("rest", [[], [b"EX", b"5"]])
@pytest.mark.parametrize("step", [1, 700, 5_000])
def test_a_request_that_is_too_large_can_be_dropped(rest, step):
    data = encode([b"set", b"\r\n*1" * 300, *rest], 2) + encode([b"ping"], 2)
    parser, taken = RequestParser(), []
    parser.skipped_bytes_max = 2 * _BYTES_MAX
    for start in range(0, len(data), step):
        parser.feed(data[start : start + step])
        taken += iter(lambda: parser.take(_BYTES_MAX), None)
    assert taken == [OVERSIZED, [b"ping"]]


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*1\r\n$1000\r\n", "exceeds"),
        (b"*99\r\n" + b"$0\r\n\r\n" * 20, "exceeds"),
        (b"a " * 20 + b"\r\n", "exceeds"),
        (b"*1\r\n$1\r\nlong\r\n", "longer than announced"),
        (b"*-1\r\n", "and a length"),
        (b"*1\r\n:1\r\n", "and a length"),
        (b"*1\r\n$" + b"1" * 11 + b"\r\n", "and a length"),
        (b"*1\r\n" + b"$" * 70_000, "too long"),
        (b"a" * _BYTES_MAX, "too long"),
        (b"a " * 20 + b'"unbalanced\r\n', "exceeds"),  # the rest of the line is not parsed
        (b"POST / HTTP/1.1\r\nflushall\r\n", "HTTP"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_nothing_follows_a_bad_request(data: bytes, error: str) -> None:
    parser = RequestParser()
    parser.feed(data)
    for _ in range(2):
        with pytest.raises(RemoteProtocolError, match=error):
            parser.take(_BYTES_MAX)
