"""The matrix of the benchmarks leaves out no call."""

import inspect
import re

import pytest

import gimmal
from benchmarks.matrix.families import FAMILIES, LARGE


@pytest.mark.parametrize(("owner", "families"), [(gimmal.Client, FAMILIES), (gimmal.Queue, ["queues"])])
def test_each_public_call_has_a_row(owner, families):
    titles = [
        row.title for family in families for row in FAMILIES[family](LARGE) if row.ours and row.through != "django"
    ]
    timed = {call for title in titles for call in re.split("[+]", title.partition("-")[0])}
    public = {name for name, _ in inspect.getmembers(owner, inspect.isfunction) if not name.startswith("_")}
    assert public - timed == set()
