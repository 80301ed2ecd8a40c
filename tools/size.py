"""Fails if the package is larger than its ceiling: `python tools/size.py`, a part of `make check`.

The size is the number of names, keywords and numbers in the code. So shorter names, longer lines and fewer comments
gain nothing. Strings, docstrings and generated files do not count.

The count has a bias: a class with typed fields costs more than a dict with strings as keys. Write the class anyway.
"""

import io
import sys
import tokenize
from pathlib import Path
from typing import Final

TOKENS_MAX: Final = 320_000
_PACKAGE: Final = Path(__file__).resolve().parent.parent / "gimmal"


def count_tokens(source: str) -> int:
    """Return the size of a module, which is the same with each version of Python."""
    count = open_strings = 0
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        match tokenize.tok_name[token.type]:
            case "FSTRING_START":  # before Python 3.12, an f-string is one token
                open_strings += 1
            case "FSTRING_END":
                open_strings -= 1
            case "NAME" | "NUMBER" if not open_strings:
                count += 1
    return count


def check_size(package: Path, tokens_max: int) -> None:
    """Print the size of a package, and exit with an error if it is above the ceiling."""
    texts = [file.read_text(encoding="utf-8") for file in package.rglob("*.py")]
    sources = [text for text in texts if not text.startswith("# Generated")]
    tokens, lines = sum(map(count_tokens, sources)), sum(source.count("\n") for source in sources)
    sys.stdout.write(f"The package has {tokens:,} of at most {tokens_max:,} tokens, in {lines:,} lines.\n")
    if tokens > tokens_max:
        sys.exit(f"That is {tokens - tokens_max:,} too many: see docs/contributing/style.md#the-size-of-the-package")


if __name__ == "__main__":
    check_size(_PACKAGE, TOKENS_MAX)
