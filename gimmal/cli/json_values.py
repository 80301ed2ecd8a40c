"""The JSON form of values, as all commands print it and `gimmal import` reads it. Each value returns unchanged.

What JSON lacks is an object with one key, its tag:

    {"base64": "/wA="}    {"float": "inf"}    {"$date": "2026-07-01"}    {"$dict": [[1, "one"]]}

A bytes key of a dict is the text `base64:...`. A dict is written as `$dict` if it has keys of other types, or if it
could be mistaken for one of these forms. Most tags begin with `$`, so that common dicts such as
`{"date": "2026-07-01"}` stay as they are.
"""

import base64
import math
from collections.abc import Mapping
from typing import Any, Final

from gimmal.wire.extensions import EXTENSIONS, extension_of

_BYTES: Final = "base64"
_BYTES_KEY: Final = "base64:"
_FLOAT: Final = "float"
_DICT: Final = "$dict"
_EXTENSION_BY_TAG: Final = {f"${extension.name}": extension for extension in EXTENSIONS}
_TAGS: Final = frozenset([_BYTES, _FLOAT, _DICT, *_EXTENSION_BY_TAG])


def jsonable(value: Any) -> Any:
    """Return a value in the types of JSON."""
    if isinstance(value, bytes):
        return {_BYTES: _base64(value)}
    if isinstance(value, float) and not math.isfinite(value):
        return {_FLOAT: str(value)}
    if isinstance(value, Mapping):
        if _is_tagged(value) or not all(map(_fits_an_object, value)):
            return {_DICT: [[jsonable(key), jsonable(inner)] for key, inner in value.items()]}
        return {_key_text(key): jsonable(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [jsonable(inner) for inner in value]
    if not isinstance(value, str | int | float) and (extension := extension_of(value)):
        return {f"${extension.name}": extension.to_text(value)}
    return value


def value_of_object(fields: dict[str, Any]) -> Any:
    """Return the value of a JSON object: the `object_hook` that reverses `jsonable`. Raises ValueError or TypeError."""
    if not _is_tagged(fields):
        return {_key_of(key): value for key, value in fields.items()}
    ((tag, content),) = fields.items()
    if tag == _DICT:
        if not (isinstance(content, list) and all(map(is_pair, content))):
            raise TypeError(f"{_DICT} must hold a list of [key, value] pairs")
        return dict(content)
    if not isinstance(content, str):
        raise TypeError(f"{tag} must hold a string; a dict with only this key is written as {_DICT}")
    if tag == _BYTES:
        return base64.b64decode(content, validate=True)
    return float(content) if tag == _FLOAT else _EXTENSION_BY_TAG[tag].from_text(content)


def is_pair(item: Any) -> bool:
    """Return whether an item of JSON is a list of two."""
    return isinstance(item, list) and len(item) == 2


def _is_tagged(fields: Mapping[Any, Any]) -> bool:
    return len(fields) == 1 and not _TAGS.isdisjoint(fields)


def _fits_an_object(key: object) -> bool:
    return isinstance(key, bytes) or (isinstance(key, str) and not key.startswith(_BYTES_KEY))


def _key_text(key: str | bytes) -> str:
    return _BYTES_KEY + _base64(key) if isinstance(key, bytes) else str(key)


def _key_of(text: str) -> str | bytes:
    return base64.b64decode(text.removeprefix(_BYTES_KEY), validate=True) if text.startswith(_BYTES_KEY) else text


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
