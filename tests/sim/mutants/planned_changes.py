"""Mutants that break the promise for planned changes. Calm schedules detect them by the harm to a client."""

from typing import Final

from gimmal.client.core.keepalives import Keepalives
from gimmal.cluster.meta import voters
from tests.sim.cluster.calm.checks import SURVIVES_ZONE
from tests.sim.cluster.calm.quiet_clients import DELIVERED_ONCE
from tests.sim.cluster.plan import Plan, draw_calm_plan
from tests.sim.mutants.directed import with_fixtures
from tests.sim.mutants.mutant import Mutant, always
from tests.unit.client.core import test_keepalives
from tests.unit.cluster.meta import test_autopilot


def _calm(plan: Plan) -> Plan:
    return draw_calm_plan(plan.seed)


PLANNED_CHANGES: Final = (
    Mutant(
        "voters are not spread over zones",
        ((voters, "lacks_votes", always(False)),),
        test=with_fixtures(test_autopilot.test_each_zone_gets_its_votes_back_after_a_reboot, zones="xyzxyzxyz"),
        detected_by=(SURVIVES_ZONE,),
        workload=_calm,
    ),
    Mutant(
        "keepalives miss a move",
        ((Keepalives, "receive", always(None)),),
        test=test_keepalives.test_keepalives_follow_a_move_within_one_round,
        detected_by=(DELIVERED_ONCE,),
        workload=_calm,
    ),
)
