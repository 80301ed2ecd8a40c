"""Reads the signatures and annotations of an application's functions, in the same way in each version of Python."""

import inspect
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, get_type_hints


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a function; that of `(*arguments, **options)` if it has none, as some built-ins."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):  # else it evaluates the annotations, whose names may not be defined yet
        from annotationlib import Format  # noqa: PLC0415

        options["annotation_format"] = Format.FORWARDREF
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, **options)
    except ValueError:
        return inspect.signature(lambda *arguments, **options: None)


def evaluate(annotation: Any, function: Callable[..., Any], *, include_extras: bool = True) -> Any:
    """Resolve the names in one annotation of a function, whose other ones need not exist. Raises NameError."""
    variables = getattr(inspect.unwrap(getattr(function, "func", function)), "__globals__", {})
    holder = SimpleNamespace(__annotations__={"only": annotation})
    return get_type_hints(holder, variables, include_extras=include_extras)["only"]
