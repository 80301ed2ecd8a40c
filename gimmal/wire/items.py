"""Protects the decoder from msgpack bombs: counts the entries of all lists and maps in data without building them.

A few megabytes of empty lists would otherwise take gigabytes of memory and seconds of CPU time. Regular expressions
read runs of short items, because a Python step for each item would take as long. The regular expression is possessive:
it never backtracks.
"""

import re
from functools import cache
from typing import Final

_DECLARED_MAX: Final = 16 * 1024 * 1024
"""Items for which msgpack may allocate memory before it reads them: it trusts the declared length of each list."""

_LIST_16: Final = b"\xdc"
_LIST_32: Final = b"\xdd"
_SEARCHES_MAX: Final = 512

_ONE_BYTE: Final = rb"[\x00-\x80\x90\xa0\xc0-\xc3\xe0-\xff]"  # small integers, None, booleans, and empty items
_NUMBERS: Final = rb"[\xcc\xd0].|[\xcd\xd1]..|[\xca\xce\xd2].{4}|[\xcb\xcf\xd3].{8}"
_SHORT_EXTENSIONS: Final = rb"\xd4..|\xd5.{3}|\xd6.{5}|\xd7.{9}|\xd8.{17}"
_SHORT_CONTAINERS: Final = rb"[\x81-\x8f\x91-\x9f]"  # with their length in the marker
_SHORT: Final = 32  # bytes of a string whose marker has its length
_RUNS: Final = 8
_WINDOW_BYTES: Final = 8_192  # read at once, before the limits are checked

_LONG: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDD: 4, 0xDF: 4}
"""The width of the length in long strings, bytes, extensions, lists and maps."""
_BINARY: Final = 0xC4
_EXTENSIONS: Final = (0xC7, 0xC8, 0xC9)
_CONTAINERS: Final = (0xDD, 0xDF)
_LONG_LEAST: Final = 16  # encoders use no long form for less, so an item that has one nevertheless counts as this
_SHORT_BYTES_MAX: Final = _SHORT + 1  # of an item that the expression reads
_LENGTHS: Final = bytes([marker & 0x0F if 0x80 <= marker <= 0x9F else 0 for marker in range(256)])


def has_more_items(data: bytes, max_count: int, start: int = 0) -> bool:
    """Return whether the lists and maps of a msgpack object have or declare more than `max_count` items.

    Malformed data is read up to the first error, where msgpack stops as well.
    """
    end, position, items, seen = len(data), start, 0, 0
    if end <= max_count and not _has_more_long_lists(data, _DECLARED_MAX // max(end, 1)):
        return False  # an item takes at least one byte
    read = _runs().match
    while position < end and seen <= items <= max_count:  # more items than declared follow the object
        begin = position
        run = read(data, position, position + _WINDOW_BYTES)
        assert run is not None, "the expression also matches nothing"
        position = run.end()
        headers = run.groups(b"")
        markers, lengths = b"".join(headers[::2]), b"".join(headers[1::2])
        items += sum(markers.translate(_LENGTHS)) + 256 * sum(lengths[::2]) + sum(lengths[1::2])
        containers = len(markers) + len(lengths) // 2
        seen += containers + (position - begin - containers - len(lengths)) // _SHORT_BYTES_MAX  # at least as many
        while (
            position < end and seen <= items <= max_count and (width := _LONG.get(marker := data[position])) is not None
        ):
            length = int.from_bytes(data[position + 1 : position + 1 + width], "big")
            if marker == _BINARY and length < _SHORT:
                break  # the expression reads these
            position += 1 + width + (marker in _EXTENSIONS)
            seen += 1
            if marker in _CONTAINERS:
                items += max(length, _LONG_LEAST)
            else:
                position += length
                items += _LONG_LEAST if length < _SHORT and marker not in _EXTENSIONS else 0
        if position == begin:
            break
    return items > max_count


def _has_more_long_lists(data: bytes, max_count: int) -> bool:
    """Return whether more than `max_count` bytes of the data could be markers of long lists."""
    if len(data) <= max_count:
        return False
    if max_count > _SEARCHES_MAX:
        return data.count(_LIST_16) + data.count(_LIST_32) > max_count
    for marker in (_LIST_16, _LIST_32):  # in large data, `count` would take longer than decoding
        position = -1
        while max_count >= 0 and (position := data.find(marker, position + 1)) >= 0:
            max_count -= 1
    return max_count < 0


@cache  # it takes 10 ms to compile, and most processes never need it
def _runs() -> re.Pattern[bytes]:
    """Return an expression for `_RUNS` runs of short items.

    Each has two groups: the markers of short lists and maps, and the length of one with 16 bits.
    """
    strings = b"|".join(b"\\x%02x.{%d}" % (0xA0 + length, length) for length in range(1, _SHORT))
    binary = b"|".join(b"\\x%02x.{%d}" % (length, length) for length in range(_SHORT))
    leaves = b"%b|%b|%b++|\\xc4(?:%b)|%b" % (_NUMBERS, strings, _ONE_BYTE, binary, _SHORT_EXTENSIONS)
    return re.compile(
        b"(?s)" + b"%b*+(?:(%b++)|[\\xdc\\xde](..)|(?:%b)++|)" % (_ONE_BYTE, _SHORT_CONTAINERS, leaves) * _RUNS
    )
