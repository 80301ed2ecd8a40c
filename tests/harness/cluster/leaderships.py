"""The components of a leader, for tests of one of them alone or inside a data plane."""

from collections import Counter
from collections.abc import Mapping
from random import Random
from typing import TypeVar

from gimmal.node.clients import Clients, Replies
from gimmal.node.data.plane import DataPlane
from gimmal.node.leader.component import Component
from gimmal.node.leader.leadership import Leadership
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.store.key_state import Keys
from gimmal.types import Incarnation

_C = TypeVar("_C", bound=Component)


def leadership_of(keys_by_partition: Mapping[int, Keys]) -> Leadership:
    """Return the leadership of node n1 with these keys. It has no logs, so a test applies the commands itself."""
    replies = Replies(Clients(Random(0)), lambda: (b"", 1, 0, 0))
    leadership = Leadership(ReplicaManager(Incarnation("n1", 1)), replies, Counter())
    leadership.keys.update(keys_by_partition)
    return leadership


def component_of(plane: DataPlane, kind: type[_C]) -> _C:
    """Return the component of a class that a data plane has."""
    (found,) = [component for component in plane.serving.components.all if isinstance(component, kind)]
    return found
