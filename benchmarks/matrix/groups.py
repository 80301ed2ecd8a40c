"""Judges the rows in groups, by the geometric mean of their ratios, because one row varies by about 40 %."""

import re
from collections.abc import Mapping
from statistics import geometric_mean
from typing import NamedTuple

from benchmarks.harness.report import table, verdict


class Group(NamedTuple):
    """The rows whose name matches a pattern, and the highest mean ratio to the peer that they should have."""

    title: str
    pattern: str
    target: float | None = None


_CLIENTS = "/(sync|aio)$"
_SMALL_READS = r"/(hlen|scard|llen|zrank|hgetall|smembers|[lz]range\w*-\w+)-(10|1000)"
GROUPS = (
    Group("`get` of up to 10 KB", f"^values/get-(100B|10KB){_CLIENTS}"),
    Group("`set` of up to 10 KB", f"^values/set-(100B|10KB){_CLIENTS}"),
    Group("`set` of an object with 1,000 items", "^structured/set-(dataclass|pydantic)-1000/", 9),
    Group("`get_many` of 10 keys", f"^many/get_many-10{_CLIENTS}", 3),
    Group("small reads of collections", _SMALL_READS + _CLIENTS, 1.3),
    Group("the same among a million members", r"/(llen|zrank|[lz]range\w*-\w+10)-1000000/", 1.6),
    Group("whole lists of 100,000 items and more", "^lists/lrange-all-1000000?/", 8),
    Group("queues", "^queues/"),
    Group("all rows of both clients", _CLIENTS, 2),
    Group("gateway: small reads of collections", _SMALL_READS + "/gw$", 4),
    Group("gateway: pipelines of reads", "^gateway/pipeline-h?get", 3.5),
    Group("gateway: Lua scripts", "^gateway/lua-", 6),
    Group("gateway: reading and acknowledging 100 entries of a stream", "^gateway/xreadgroup", 12),
    Group("all rows of the gateway", "/gw$", 4),
    Group("local store: a read of 1 or 8 MB", "^values/get-[18]MB/local", 10),
    Group("all rows of the local store", "/local$"),
    Group("Django's cache", "/django$"),
    Group("export and import", "^transfer/(ex|im)port-100000/", 2.5),
)


def groups_table(ratios: Mapping[str, float]) -> str:
    """Return the table of the groups that have rows, from the ratios of CPU time by the name of the row."""
    lines = []
    for title, pattern, target in GROUPS:
        if found := [ratio for name, ratio in ratios.items() if re.search(pattern, name)]:
            mean = geometric_mean(found)
            goal = (target, verdict(is_met=mean <= target)) if target else ("-", "-")
            lines.append((title, len(found), f"{mean:.1f}", f"{max(found):.1f}", *goal))
    return table(("calls", "rows", "CPU time, if the peer's is 1", "worst row", "target", "met?"), lines)
