"""Placement of keys: key -> slot -> partition -> nodes. Pure functions and immutable values, no I/O.

`slots` maps keys to partitions. `ring` gives the order of preference of the nodes for each partition. `placement`
computes a balanced assignment from it, and the next assignment after a change. `leaders` balances leaders alone.
`copysets`, `replicas` and `flow` are internal to this package.

`docs/internals/placement.md` explains the algorithm, and gives the reasons for it.
"""

from gimmal.hashing.placement import Assignment, Plans, has_choice_of_followers, plan, planning
from gimmal.hashing.ring import VIRTUAL_NODES_PER_WEIGHT, WEIGHT_MAX, Member, Ring
from gimmal.hashing.slots import (
    PARTITIONS_DEFAULT,
    SLOTS,
    check_partitions,
    hash_tag,
    key_slot,
    partition_of,
    prefix_slot,
)
from gimmal.hashing.steps import Steps

__all__ = [
    "PARTITIONS_DEFAULT",
    "SLOTS",
    "VIRTUAL_NODES_PER_WEIGHT",
    "WEIGHT_MAX",
    "Assignment",
    "Member",
    "Plans",
    "Ring",
    "Steps",
    "check_partitions",
    "has_choice_of_followers",
    "hash_tag",
    "key_slot",
    "partition_of",
    "plan",
    "planning",
    "prefix_slot",
]
