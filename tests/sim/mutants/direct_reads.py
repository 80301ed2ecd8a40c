"""Mutants of direct reads: each condition is taken out for them alone, and the ordinary way keeps it."""

from typing import Any, Final

from gimmal.node.data import obstacles
from gimmal.node.data.obstacles import Obstacle
from gimmal.node.data.plane import DataPlane
from gimmal.security.access import Principal
from gimmal.wire import limits
from tests.changes import Change
from tests.sim.cluster.leases.read_checks import CHECK
from tests.sim.mutants.directed import of_test
from tests.sim.mutants.mutant import Mutant, always
from tests.unit.node.data import test_direct_reads as direct


def _ignoring(ignored: Obstacle, *, only_in_collections: bool = False) -> Change:
    """The handler has imported the function by its name, so only direct reads get this replacement."""

    def instead(original: Any) -> Any:
        def first_obstacle(*arguments):
            obstacle, spec = original(*arguments), arguments[-1]
            return None if obstacle is ignored and not (only_in_collections and spec.is_point_read) else obstacle

        return first_obstacle

    return obstacles, "first_obstacle", instead


def _with_any_table(original: Any) -> Any:
    return lambda plane, reads, now: original(plane, [(limits.INTEGER_MAX, *read[1:]) for read in reads], now)


DIRECT_READS: Final = (
    of_test("direct reads in any epoch", _ignoring(Obstacle.NOT_SERVED), direct.test_only_the_present_leader_answers),
    of_test(
        "direct reads in any partition",
        _ignoring(Obstacle.WRONG_PARTITION),
        direct.test_a_key_of_another_partition_is_not_reported_as_missing,
    ),
    of_test(
        "direct reads at any level", _ignoring(Obstacle.NOT_ENABLED), direct.test_a_command_needs_its_feature_level
    ),
    of_test("direct reads ignore locks", _ignoring(Obstacle.LOCKED), direct.test_a_lock_stops_reads_of_its_key_only),
    of_test(
        "direct reads of collections ignore locks",
        _ignoring(Obstacle.LOCKED, only_in_collections=True),
        direct.test_a_lock_stops_each_kind_of_read,
    ),
    of_test("direct reads ignore expiry", _ignoring(Obstacle.EXPIRED), direct.test_an_expiry_has_to_commit_first),
    of_test(
        "direct reads of untracked versions",
        _ignoring(Obstacle.UNTRACKED),
        direct.test_a_versioned_read_needs_a_partition_that_records_changes,
    ),
    of_test("direct reads without permission", (Principal, "may", always(True)), direct.test_a_read_needs_permission),
    of_test(
        "direct reads hide newer tables",
        (DataPlane, "answer_directly", _with_any_table),
        direct.test_a_client_that_only_reads_learns_of_a_newer_table,
    ),
)

DIRECT_LEASES: Final = (
    Mutant("direct reads without a lease", (_ignoring(Obstacle.NO_LEASE),), detected_by=(CHECK,)),
    Mutant(
        "direct reads of collections without a lease",
        (_ignoring(Obstacle.NO_LEASE, only_in_collections=True),),
        detected_by=(CHECK,),
    ),
)
