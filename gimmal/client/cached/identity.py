"""Derives the cache key for a call of a cached function, from the function's name, version and arguments.

All processes must derive the same key for one call, and two calls that can differ must never get the same key. What
does not identify a call beyond doubt is refused with a `TypeError` that names the option to pass.
"""

import inspect
import os
import sys
from collections.abc import Callable, Mapping
from enum import Enum, Flag
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, NamedTuple

from gimmal.client.calls.commands import encode_key
from gimmal.client.values.encoding import Values
from gimmal.client.values.plain import SCALARS, conversion_advice, is_array_type, python_number, type_name
from gimmal.errors import CommandError
from gimmal.system.signatures import signature_of

_HASH_BYTES: Final = 16
_MAIN: Final = ("__main__", "__mp_main__")  # a script has the second name in the workers of multiprocessing
_MSGPACK: Final = Values()


VARIANT_NOTES: Final = ("omitted", "form")


class CallId(NamedTuple):
    """The key of a call, and what tells it from other calls with equal arguments.

    A result is only for calls with the same `variant`. That is no part of the key, so that `invalidate` finds the
    result in any case. Most calls have none of its notes:

    - `omitted`: for a function below another decorator, the parameters that the call has left out. That decorator may
      supply other values than their defaults.
    - `form`: a digest of what `==` ignores: the order of dicts, and the types of numpy's numbers.
    """

    key: bytes
    variant: dict[str, Any]


class Names:
    """Derives the names of the functions that one client caches, and refuses those that are not unique."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[object, object]] = {}  # keeps each function, because its results outlive it

    def of(self, function: Callable[..., Any]) -> str:
        """Return the module and the name of a function. Raises TypeError if other functions can have them too."""
        owner = getattr(function, "__self__", None)
        name = _qualified_name(function) if owner is None or inspect.ismodule(owner) else None
        if name is None:
            raise TypeError(
                f"cannot cache {function!r}: only a function at the top of a module, a script or a class has a unique "
                "name. Pass name= a string that identifies it, with all that it depends on besides its arguments"
            )
        # A module that is loaded again defines its functions again. It then has another spec.
        spec = _globals_of(function).get("__spec__")
        earlier, earlier_spec = self._known.get(name, (None, None))
        if earlier not in (None, function) and _globals_of(earlier) is _globals_of(function) and earlier_spec is spec:
            raise TypeError(f"cannot cache {function!r}: another cached function is called {name}. Pass name= to each")
        self._known[name] = function, spec
        return name


def _globals_of(function: Any) -> dict[str, Any]:
    return getattr(inspect.unwrap(function), "__globals__", {})


def _qualified_name(definition: Any) -> str | None:
    """Return the name of a function or class that is the same in all processes; None if it is not unique."""
    module, name = getattr(definition, "__module__", None), getattr(definition, "__qualname__", None)
    if module in _MAIN:
        module = _script_name(_globals_of(definition) or vars(sys.modules["__main__"]))
    return f"{module}.{name}" if module and name and "<" not in name else None  # as in <locals> and <lambda>


def _script_name(variables: Mapping[str, Any]) -> str | None:
    """Return the module of `python -m`, else a name for the file of the script. A notebook has neither."""
    module: str = getattr(variables.get("__spec__"), "name", "__main__")
    if module not in _MAIN:
        return module
    file = variables.get("__file__")
    if not file or file.startswith("<"):
        return None
    path, bundle = Path(file).resolve(), getattr(sys, "_MEIPASS", None)
    if bundle and path.is_relative_to(bundle := Path(bundle).resolve()):  # PyInstaller may choose it anew at each start
        path = Path(sys.executable).resolve() / path.relative_to(bundle)
    return f"{path.stem}@{blake2b(os.fsencode(path), digest_size=8).hexdigest()}"


class CallIds:
    """Makes the keys of the calls of one function. `key` returns what identifies a call; None: its arguments do."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str,
        version: int | str | None,
        key: Callable[..., Any] | None,
        prefix: str = "",
    ) -> None:
        # Without the escape, the prefix of the name "a" would also cover the entries of "a:b".
        self.prefix = encode_key(f"{prefix}cached:{name.replace('%', '%25').replace(':', '%3A')}:")
        encode_key(self.prefix + bytes(2 * _HASH_BYTES))
        self._name = name
        self._version = version
        self._key = key
        own = signature_of(function, follow_wrapped=False)
        self._is_wrapper = hasattr(function, "__wrapped__") and all(
            one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in own.parameters.values()
        )
        self._signature = signature_of(function) if self._is_wrapper else own

    def of(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> CallId:
        """Return the id of a call. Its key does not depend on whether an argument has a position, name or default."""
        identity, omitted = ([self._key(*arguments, **options)], []) if self._key else self._bind(arguments, options)
        fingerprint = _Fingerprint(is_exact=False)
        try:
            data = fingerprint.of([self._version, identity])
        except (TypeError, CommandError, RecursionError) as reason:
            what = "the result of key=" if self._key else "its arguments"
            raise TypeError(
                f"cannot cache a call of {self._name}: no key can be made from {what} ({reason}). "
                "Pass key= a function that returns plain values which identify the call"
            ) from None
        variant: dict[str, Any] = {"omitted": omitted} if omitted else {}
        has_parameters_in_order = type(identity) is dict and len(identity) > 1  # the function's order, in each call
        if fingerprint.omissions > has_parameters_in_order:
            variant["form"] = blake2b(_Fingerprint(is_exact=True).of(identity), digest_size=_HASH_BYTES).digest()
        return CallId(self.prefix + blake2b(data, digest_size=_HASH_BYTES).hexdigest().encode(), variant)

    def _bind(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, list[str]]:
        try:
            bound = self._signature.bind(*arguments, **options)
        except TypeError:
            if not self._is_wrapper:
                raise
            return (arguments, options), []  # the wrapper adds or removes an argument
        omitted = [name for name in self._signature.parameters if self._is_wrapper and name not in bound.arguments]
        bound.apply_defaults()
        return bound.arguments, omitted


class _Fingerprint:
    """Makes bytes that only equal values of the same types have. A subclass may hide any state, so it is refused.

    Unless it `is_exact`, they leave out the order of dicts, and take a number of numpy for Python's. `omissions` counts
    these.
    """

    def __init__(self, *, is_exact: bool) -> None:
        self._is_exact = is_exact
        self.omissions = 0

    def of(self, value: Any) -> bytes:
        kind = type(value)
        if kind is int:
            return b"int %x;" % value  # of any size
        if kind in SCALARS:
            return b"=" + _MSGPACK.encode(value)
        if kind in (list, tuple):
            parts = list(map(self.of, value))
        elif kind in (set, frozenset):
            parts = sorted(map(self.of, value))
        elif kind is dict:
            parts = list(map(self.of, value.items()))
            if len(parts) > 1 and not self._is_exact:
                self.omissions += 1
                parts.sort()
        elif isinstance(value, Enum) and (name := _qualified_name(kind)):
            return b"enum" + self.of([name, value.value if isinstance(value, Flag) else value.name])
        elif type(number := python_number(value)) is not kind:
            if not self._is_exact:
                self.omissions += 1
                return self.of(number)
            parts = [self.of(number)]
        elif is_array_type(kind):
            raise TypeError("(array.dtype.str, array.shape, array.tobytes()) identifies an array of numbers")
        else:
            raise TypeError(f"{type_name(kind)} is not a plain type; {conversion_advice(kind)}")
        return b"%s(%s)" % (kind.__name__.encode(), b"".join(parts))
