"""Tools for tests of programs that use gimmal: local clusters, and consistency checkers.

`LocalCluster` starts real nodes, `plugin` provides them as pytest fixtures, and `ContainerCluster` runs them in Docker.
`CounterLedger`, `SetLedger`, `QueueLedger` and `TransactionLedger` find lost and duplicate data.

pytest imports this package wherever gimmal is installed, so its modules are loaded when they are first used.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gimmal.testing.checkers.ledgers import CounterLedger, CounterResult, SetLedger, SetResult
    from gimmal.testing.checkers.queue_ledger import QueueLedger, QueueResult
    from gimmal.testing.checkers.transaction_ledger import TransactionLedger, TransactionResult
    from gimmal.testing.checkers.violation import ConsistencyViolation
    from gimmal.testing.containers.cluster import ContainerCluster
    from gimmal.testing.local_cluster import LocalCluster

__all__ = [
    "ConsistencyViolation",
    "ContainerCluster",
    "CounterLedger",
    "CounterResult",
    "LocalCluster",
    "QueueLedger",
    "QueueResult",
    "SetLedger",
    "SetResult",
    "TransactionLedger",
    "TransactionResult",
]

_NAMES_BY_MODULE = {
    "checkers.ledgers": ("CounterLedger", "CounterResult", "SetLedger", "SetResult"),
    "containers.cluster": ("ContainerCluster",),
    "local_cluster": ("LocalCluster",),
    "checkers.queue_ledger": ("QueueLedger", "QueueResult"),
    "checkers.transaction_ledger": ("TransactionLedger", "TransactionResult"),
    "checkers.violation": ("ConsistencyViolation",),
}
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names}


if not TYPE_CHECKING:
    # Type checkers must not see this function, or they would accept any name.
    def __getattr__(name: str) -> Any:
        if name in _MODULE_BY_NAME:
            return getattr(import_module(f"gimmal.testing.{_MODULE_BY_NAME[name]}"), name)
        raise AttributeError(f"module 'gimmal.testing' has no attribute {name!r}")
