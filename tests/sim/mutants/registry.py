"""All registries of ablations. A new simulator adds one line here."""

from typing import Final

from tests.sim.cluster.leases import runner as leases
from tests.sim.mutants.ablation import Registry
from tests.sim.mutants.leases import ABLATIONS as LEASES
from tests.sim.mutants.reassignments import REASSIGNMENTS
from tests.sim.mutants.replication import MISSING_ONCE, REPLICATION, SNAPSHOTS
from tests.sim.mutants.sessions import SESSIONS
from tests.sim.mutants.storage import STORAGE
from tests.sim.replication import runner

REGISTRIES: Final = (
    Registry("Replication", REPLICATION, runner.SCHEDULES.run_one),
    Registry("Leases", LEASES, leases.SCHEDULES.run_one),
    Registry("Sessions", SESSIONS, runner.SCHEDULES.run_one),
    Registry("Snapshots", SNAPSHOTS, runner.SCHEDULES.run_one),
    Registry("Reassignments", REASSIGNMENTS, runner.SCHEDULES.run_one),
    Registry("Stored replicas", STORAGE, runner.SCHEDULES.run_one),
    Registry("Past defects", MISSING_ONCE, runner.SCHEDULES.run_one),
)
REGISTRY_BY_TITLE: Final = {registry.title: registry for registry in REGISTRIES}
RULES: Final = {ablation.title: ablation for registry in REGISTRIES for ablation in registry.ablations}
assert len(RULES) == sum(len(registry.ablations) for registry in REGISTRIES), "two rules have one title"
