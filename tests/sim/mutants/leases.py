"""Mutants of leases: each necessary rule, disabled, and detected by the schedules of `tests/sim/cluster/leases`.

A mutant replaces functions of the product. Some rules have two implementations, so both are disabled:

- "no drift allowance": the product's margin is larger than necessary and would hide the defect, so it is reduced to
  `LEAST_MARGIN`.
- "grant to a fenced node": a fenced node leads nothing in the table that the grant names, so its version is ignored,
  too.
- "rounds of an older term count": hundreds of schedules do not detect it. Its transcript does, and a unit test of Raft.
- "leader moved without waiting for the lease": the meta leader moves leaderships itself instead of suggesting that.
"""

import time
from collections.abc import Callable
from math import inf
from typing import Any, Final

from gimmal.cluster import lease
from gimmal.cluster.lease import DRIFT_MAX, LEASE_S, Lease
from gimmal.cluster.meta import fencing, partition_commands
from gimmal.cluster.meta.client import MetaClient
from gimmal.cluster.meta.fencing import Fencing
from gimmal.cluster.meta.lease_grants import LeaseGrants, PendingHeartbeat
from gimmal.cluster.raft import Raft
from gimmal.cluster.raft.raft_log import AppendResult
from gimmal.cluster.table import Table
from gimmal.node import clocks
from gimmal.node.control.meta_member import MetaMember
from gimmal.node.data.handler import OperationHandler
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.replication.replica import Replica
from gimmal.types import Incarnation
from gimmal.wire.peer_messages import RAFT_BLANK, AppendEntries, AppendReply, Heartbeat, HeartbeatReply
from tests.changes import Change
from tests.sim.cluster.leases.read_checks import CHECK
from tests.sim.mutants.mutant import Mutant, always


def _is(value: object) -> Callable[[Any], Any]:
    return lambda original: value


# -- the meta group -------------------------------------------------------------------------------------------------


def _not_after_the_election(original: Any) -> Any:
    def start(watch: Fencing, now: float) -> None:
        original(watch, now)
        watch._elected_at = -inf

    return start


def _heard_of_any(_: Any) -> Any:
    def on_heartbeat(share: MetaMember, message: Heartbeat, address: str, leader: str, now: float) -> None:
        node = Incarnation(message.sender, message.source)
        if share.is_leader:
            share.autopilot.fencing.on_heartbeat(*node, now)
            share.autopilot.fencing.accept(*node, now)
            share._grants.on_heartbeat(PendingHeartbeat(node, message.number, address, share.group.raft.round))
        else:
            share._reply_to_heartbeat(PendingHeartbeat(node, message.number, address, 0), leader, is_granted=False)

    return on_heartbeat


def _granted_to_any(_: Any) -> Any:
    def grant(share: MetaMember) -> None:
        for waiting in share._grants.due(share.group.raft.confirmed_round):
            share._reply_to_heartbeat(waiting, share._peer, is_granted=True)

    return grant


def _decides_itself(_: Any) -> Any:
    def advise(share: MetaMember, table: Table, now: float) -> None:
        for partition, target in share.autopilot.rebalancer.due_transfers(table, {}, now):
            row = table.partitions[partition]
            node = table.node(row.leader) if row.leader is not None else None
            if node is not None:
                _, number, _ = share.group.state.last_request_by_leader.get(node.name, (0, 0, 0))
                change = (partition, row.epoch, row.version, target)
                command = (partition_commands.TRANSFER_LEADERSHIP, node.name, node.incarnation, number + 1, (change,))
                share.group.request(None, command, now)

    return advise


def _waits_for(rounds_less: int) -> Callable[[Any], Any]:
    def instead(original: Any) -> Any:
        def on_heartbeat(grants: LeaseGrants, waiting: PendingHeartbeat) -> None:
            original(grants, waiting._replace(round=waiting.round - rounds_less))

        return on_heartbeat

    return instead


def _lower_term_accepted(original: Any) -> Any:
    def on_append(raft: Raft, append: AppendEntries, now: float) -> None:
        if append.term < raft.term:
            last = append.prev_index + len(append.entries)
            index = min(last, raft.last_index)
            me, leader, term = raft.me, append.voter, append.term
            raft._send(AppendReply(*RAFT_BLANK, me, leader, term, False, index, term, append.round))
        else:
            original(raft, append, now)

    return on_append


def _any_term_counts(original: Any) -> Any:
    def answer_leader(raft: Raft, message: Any, answer: AppendResult) -> None:
        raft._send(AppendReply(*RAFT_BLANK, raft.me, message.voter, raft.term, *answer, message.round))

    return answer_leader


# -- the node -------------------------------------------------------------------------------------------------------


def _read_before(is_of_clients: bool) -> Callable[[Any], Any]:
    """Read the clocks before one of the sockets is drained."""

    def instead(original: Any) -> Any:
        def drained(receive: Any, read: Any) -> Any:
            if (receive.__self__.is_of_clients) != is_of_clients:
                return original(receive, read)
            now = read()
            return (*receive(), now)

        return drained

    return instead


def _without_version(original: Any) -> Any:
    return lambda kept, number, version: original(kept, number, 0)


def _from_receipt(original: Any) -> Any:
    def receive(meta_client: MetaClient, message: Any, source: str, now: float) -> Any:
        sent_at = meta_client.lease._sent_at_by_number
        if isinstance(message, HeartbeatReply) and message.number in sent_at:
            sent_at[message.number] = now
        return original(meta_client, message, source, now)

    return receive


def _keeps_reading(original: Any) -> Any:
    """Reads go on while a leadership transfer is in progress; writes have stopped."""

    def transfer_leadership(handler: OperationHandler, transfer: LeadershipTransfer) -> None:
        stop, handler.stop_serving = handler.stop_serving, lambda partition: None  # type: ignore[method-assign]
        original(handler, transfer)
        handler.stop_serving = stop  # type: ignore[method-assign]

    return transfer_leadership


def _serves_while_leaving(original: Any) -> Any:
    def serve(handler: OperationHandler, replica: Replica) -> None:
        leader_state = replica.leader_state
        transferee = leader_state.transferee if leader_state is not None else ""
        if leader_state is not None:
            leader_state.transferee = ""
        original(handler, replica)
        if leader_state is not None:
            leader_state.transferee = transferee

    return serve


_PATIENCE_S: Final = 0.2


def _resumes(original: Any) -> Any:
    """A leader whose leadership transfer is not decided within `_PATIENCE_S` serves the partition again."""
    asked_at: dict[Replica, float] = {}

    def tick(serving: OperationHandler) -> None:
        original(serving)
        now_s = serving.leadership.now.seconds
        for replica in serving.replica_manager.replicas.values():
            leader_state = replica.leader_state
            if leader_state is None or not leader_state.transferee:
                asked_at.pop(replica, None)
            elif now_s > asked_at.setdefault(replica, now_s) + _PATIENCE_S:
                leader_state.transferee = ""
                serving.serve(replica)
                serving._report_commits_and_resume_operations()

    return tick


LEAST_MARGIN: Final[Change] = (fencing, "_LEASE_WAIT_S", _is(LEASE_S * (1 + DRIFT_MAX)))
_UNVERSIONED: Final[Change] = (Lease, "on_granted", _without_version)

LEASES: Final = (
    Mutant(
        "fencing without waiting for the lease",
        ((Fencing, "_may_be_fenced", always(True)),),
        "leases_fence_waits",
        detected_by=(CHECK,),
    ),
    Mutant(
        "grant to a fenced node",
        ((MetaMember, "on_heartbeat", _heard_of_any), (MetaMember, "_grant", _granted_to_any), _UNVERSIONED),
        "leases_fenced",
        detected_by=(CHECK,),
    ),
    Mutant(
        "new meta leader ignores granted leases",
        ((Fencing, "start", _not_after_the_election),),
        "leases_election",
        detected_by=(CHECK,),
    ),
    Mutant(
        "leader moved without waiting for the lease",
        ((MetaMember, "_suggest_transfers", _decides_itself),),
        "leases_suggested_transfer",
        detected_by=(CHECK,),
    ),
    Mutant(
        "node reads its clock before the socket",
        ((clocks, "drained", _read_before(is_of_clients=True)),),
        "leases_stalled_node",
        detected_by=(CHECK,),
    ),
    Mutant(
        "voter reads its clock before the socket",
        ((clocks, "drained", _read_before(is_of_clients=False)),),
        "leases_stalled_meta_leader",
        detected_by=(CHECK,),
    ),
    Mutant(
        "lease granted without a table version",
        (_UNVERSIONED,),
        "leases_version",
        detected_by=(CHECK,),
    ),
    Mutant(
        "lease counted from the receipt of the grant",
        ((MetaClient, "receive", _from_receipt),),
        "leases_late_grant",
        detected_by=(CHECK,),
    ),
    Mutant(
        "lease confirmed by an earlier quorum round",
        ((LeaseGrants, "on_heartbeat", _waits_for(rounds_less=1)),),
        "leases_round",
        detected_by=(CHECK,),
    ),
    Mutant(
        "lease granted without a quorum round",
        ((LeaseGrants, "on_heartbeat", _waits_for(rounds_less=1 << 40)),),
        "leases_round",
        detected_by=(CHECK,),
    ),
    Mutant(
        "voters accept a lower term",
        ((Raft, "_on_append", _lower_term_accepted),),
        "leases_lower_term",
        detected_by=(CHECK,),
    ),
    Mutant(
        "rounds of an older term count",
        ((Raft, "_reply_to_leader", _any_term_counts),),
        "leases_older_term",
        is_rare=True,
    ),
    Mutant(
        "no drift allowance",
        ((lease, "_USABLE_S", _is(LEASE_S)), LEAST_MARGIN),
        "leases_drift",
        detected_by=(CHECK,),
    ),
    Mutant(
        "clock that stops while suspended",
        ((clocks, "CLOCK", _is(time.CLOCK_MONOTONIC)),),
        "leases_suspend",
        detected_by=(CHECK,),
    ),
    Mutant("no margin", ((fencing, "_LEASE_WAIT_S", _is(LEASE_S)),), "leases_drift", detected_by=(CHECK,)),
    Mutant(
        "reads served during a leadership transfer",
        ((OperationHandler, "transfer_leadership", _keeps_reading), (OperationHandler, "serve", _serves_while_leaving)),
        "leases_transfer",
        detected_by=(CHECK,),
    ),
    Mutant(
        "leader resumes after a transfer timeout",
        ((OperationHandler, "tick", _resumes),),
        "leases_transfer",
        detected_by=(CHECK,),
    ),
)
