"""The timeouts after which the autopilot fences nodes, replaces voters and moves replicas."""

from dataclasses import dataclass, field
from typing import Final

from gimmal.cluster.raft.parameters import Grace

LOST_AFTER_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class AutopilotParameters:
    """Times in seconds.

    - `fence_after_s`: fence a node without heartbeats for this long. Longer costs availability after a failure; shorter
      fences nodes that only stall.
    - `doubt_after_s`: the same if at least two members suspect the node. Below the duration of a lease this gains
      nothing for nodes that lead partitions.
    - `steady_for_s`: unfence a node after it has sent heartbeats for this long.
    - `replace_after_s`: replace a voter whose node has been fenced for this long.
    - `answers_within_s`: count on a voter if it has replied within this time. At least two Raft heartbeats.
    - `learns_within_s`: replace a learner that is silent or has not caught up after this time.
    - `forget_after_s`: ignore a node that has been fenced for this long when counting the cluster's size, and remove it
      from the cluster table if it has neither replicas nor a vote. Neither reduces the voters below three.
    - `remove_after_s`: remove it after this long if an operator has given it weight 0. Shorter could forget the weight
      of a node that is only unreachable.
    - `settles_after_s`: balance leaderships when no leader has changed for this long, and repeat suggested transfers
      after the same time.
    - `lost_after_s`: replace the replicas of a node that has been fenced for this long.
    - `urgent_after_s`: the same if a partition with a replica on the node cannot commit.
    - `return_within_s`: after all replicas of a partition have failed, wait this long for the last ones to return.
    - `grace`: extends `fence_after_s` and `doubt_after_s` for a slow disk or a large transaction.
    """

    fence_after_s: float = 2.0
    doubt_after_s: float = 1.0
    steady_for_s: float = 1.0
    replace_after_s: float = 5.0
    answers_within_s: float = 0.4
    learns_within_s: float = 5.0
    forget_after_s: float = 300.0
    remove_after_s: float = 60.0
    settles_after_s: float = 2.0
    lost_after_s: float = LOST_AFTER_S
    urgent_after_s: float = 5.0
    return_within_s: float = 30.0
    grace: Grace = field(default_factory=Grace)
