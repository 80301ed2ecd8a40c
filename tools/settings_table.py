"""Rewrites the table of node settings in `docs/reference.md` from the fields of `NodeConfig`."""

import re
from pathlib import Path

from gimmal.node.config import SETTINGS

_PAGE = Path(__file__).resolve().parent.parent / "docs" / "reference.md"
_HEADER = "| setting | value | default | meaning |\n|---|---|---|---|\n"


def settings_table() -> str:
    """Return the table as Markdown, with the empty line that ends it."""
    rows = []
    for name, setting in SETTINGS.items():
        value = " or ".join(f"`{form}`" for form in (setting.parser.metavar or "true|false").split("|"))
        rows.append(
            f"| `{name}` | {value} | {_with_names(setting.default or 'none')} | {_with_names(setting.help)} |\n"
        )
    return f"{_HEADER}{''.join(rows)}\n"


def _with_names(text: str) -> str:
    """Replace each flag in a text by the name of its setting."""
    return re.sub(r"--([a-z-]+)", lambda flag: f"`{flag[1].replace('-', '_')}`", text)


def main() -> None:
    """Rewrite the page."""
    before, header, rest = _PAGE.read_text(encoding="utf-8").partition(_HEADER)
    assert header, "the page has the table"
    _, _, after = rest.partition("\n\n")
    _PAGE.write_text(before + settings_table() + after, encoding="utf-8")


if __name__ == "__main__":
    main()
