"""Support for the modules that mypyc compiles in a wheel. This module itself is never compiled.

Their rules are in `docs/contributing/style.md#compiled-modules`.
"""

from typing import TYPE_CHECKING

__all__ = ["mypyc_attr"]

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr
else:

    def mypyc_attr(**options):
        """Return a decorator that changes nothing. Only the compiler reads its options, so no package is needed."""
        return lambda decorated: decorated
