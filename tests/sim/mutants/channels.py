"""Mutants of channels: the rules that report each missed message to its subscribers, disabled one by one."""

from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any, Final

from gimmal.client.pubsub.sequence_check import NodeId, SequenceCheck
from gimmal.node.pubsub.broadcaster import Broadcaster
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.plan import Plan
from tests.sim.mutants.directed import Fixtures, with_fixtures
from tests.sim.mutants.mutant import Mutant
from tests.unit.client.pubsub import test_channels

if TYPE_CHECKING:
    from gimmal.node.pubsub.broadcaster import Stream
    from gimmal.wire.messages import Publication


def _without_lease(original: Any) -> Any:
    """Let a leader without a valid lease confirm subscriptions."""
    return lambda broadcaster, now_s, *, is_leased: original(broadcaster, now_s, is_leased=True)


def _without_repetition(original: Any) -> Any:
    """Send the last sequence number of a stream only once, with the last message."""

    def on_timer(broadcaster: Broadcaster, stream: "Stream", *, is_leased: bool) -> None:
        if not stream.receivers:
            original(broadcaster, stream, is_leased=is_leased)

    return on_timer


def _without_gap(original: Any) -> Any:
    """Let a subscriber continue with a new leader as if it had received all messages of the previous one."""

    def receive(check: SequenceCheck, node: NodeId, publication: "Publication", now: float) -> None:
        for partition, epoch, _, _ in publication.groups:
            check._epochs[partition] = max(epoch, check._epochs.get(partition, 0))
        original(check, node, publication, now)

    return receive


def _subscriber_faults(plan: Plan) -> Plan:
    """Change partition leaders and break connections while clients mostly publish."""
    rng = Random(f"subscribers {plan.seed}")
    machines = tuple(
        kinds.Machine(f"n{number}", starts_at=0.1 * number, expect=4, is_durable=True, zone="")
        for number in (1, 2, 3, 4)
    )
    return replace(
        plan,
        has_channels=True,
        has_queues=False,
        machines=machines,
        seeds=tuple(kinds.address_of(machine.name) for machine in machines),
        kinds=(kinds.ISOLATE_LEADER,),
        conditions=replace(plan.conditions, loss=rng.choice((0.0, 0.02)), delay_mean_s=rng.choice((0.001, 0.02))),
        weights={kinds.PARTITION: 2.0, kinds.ONE_WAY: 1.0, kinds.CRASH: 1.0, kinds.PAUSE: 2.0},
        faults_after_s=4.0,
        fault_every_s=rng.choice((0.7, 1.5)),
        fault_lasts_s=rng.choice((0.8, 2.5)),
        restart_after_s=0.5,
        clients=3,
        batches=20,
        may_lose=False,
        heal_at=20.0,
        ends_at=26.0,
    )


def _slow_subscribers(plan: Plan) -> Plan:
    """Fill the buffers of subscribers. Leaders stay and connections hold: each change would report a gap by itself."""
    conditions = replace(plan.conditions, loss=0.0, delay_mean_s=0.05)
    return replace(_subscriber_faults(plan), kinds=(), weights={kinds.CLOG: 1.0}, conditions=conditions)


_FIXTURES: Final[Fixtures] = {"wire": lambda _: test_channels.two_nodes()}
_UNREPORTED_LOSS: Final = ("missing messages are reported as a gap", "loss of the last message is reported")

CHANNELS: Final = (
    Mutant(
        "leader without a lease confirms subscriptions",
        ((Broadcaster, "tick", _without_lease),),
        test=with_fixtures(
            test_channels.test_a_leader_without_a_lease_does_not_confirm_subscriptions, fixtures=_FIXTURES
        ),
        detected_by=("only the current leader confirms subscriptions",),
        workload=_subscriber_faults,
        has_recovery=False,
    ),
    Mutant(
        "last sequence number sent only once",
        ((Broadcaster, "_on_timer", _without_repetition),),
        test=with_fixtures(
            test_channels.test_the_loss_of_the_last_message_is_reported_after_a_second, fixtures=_FIXTURES
        ),
        detected_by=_UNREPORTED_LOSS,
        workload=_slow_subscribers,
    ),
    Mutant(
        "leader change not reported as a gap",
        ((SequenceCheck, "receive", _without_gap),),
        test=with_fixtures(test_channels.test_a_new_leader_continues_the_channel_with_a_gap, fixtures=_FIXTURES),
        detected_by=(*_UNREPORTED_LOSS, "gaps are exact"),
        workload=_subscriber_faults,
        has_recovery=False,
    ),
)
