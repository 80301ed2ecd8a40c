"""The ceiling for the size of the package counts code, and nothing else."""

from pathlib import Path

import pytest

from tools.size import check_size, count_tokens


def test_comments_and_strings_do_not_count() -> None:
    assert count_tokens('"""A docstring."""\nif a > 1:  # a comment\n    b = f"{a + 1} {f\'{a}\'} {a}", a\n') == 5


def test_one_token_above_the_ceiling_fails(tmp_path: Path) -> None:
    (tmp_path / "written.py").write_text("a = b + 1\n")
    (tmp_path / "generated.py").write_text("# Generated from written.py\na = b + 1\n")
    check_size(tmp_path, 3)
    with pytest.raises(SystemExit, match="1 too many"):
        check_size(tmp_path, 2)
