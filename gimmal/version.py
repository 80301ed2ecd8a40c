"""The version of the program. Protocol and stored data have versions of their own."""

from typing import Final

PROGRAM_VERSION: Final = "0.2.0.dev0"
