"""Injects the faults of a plan into a cluster, within the crash budget.

No node is killed before all replicas are in sync again after the previous crash (`budget`). From then on, at least two
replicas of each partition have all acknowledged writes, so one crash loses none. Before a kill of two nodes, both are
paused until the meta leader's table has a third in-sync replica of each partition: without it, no write can be
acknowledged.
"""

import itertools
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.client.cluster_info import Cluster
from gimmal.cluster.slow_nodes import WAIT_S_MAX
from gimmal.errors import GimmalError, NoRoute
from tests.integration.faults.budget import leader_imbalance, pair_to_kill, survives, unhealthy_reason
from tests.integration.faults.cluster_control import ClusterControl
from tests.integration.faults.plan import ALL_KINDS, CRASHES, Episode, Fault, Kind, describe, episodes
from tests.integration.faults.stalls import FaultInterval, Placement

HEALTHY_WITHIN_S: Final = 30.0
GIVE_UP_AFTER_S: Final = 180.0
"""A late recovery fails a test. The test still waits this long for it, so that it can tell whether data was lost."""
_POLL_EVERY_S: Final = 0.1
_HOLD_S: Final = 0.15


class ClusterFailure(AssertionError):
    """The cluster has failed outside its replies to clients: a node has ended, or the cluster did not recover."""


class Nemesis:
    """Injects faults of some kinds into `cluster`, as planned by `seed`. `report` prints a line of progress."""

    def __init__(
        self, cluster: ClusterControl, seed: int, report: Callable[[str], None], kinds: tuple[Kind, ...] = ALL_KINDS
    ) -> None:
        self.injected: Counter[Kind] = Counter()
        self.skipped: Counter[str] = Counter()
        self.intervals: list[FaultInterval] = []
        self.recovery_times_s: list[float] = []
        self.late_recoveries: list[str] = []
        self._slow_node_at = 0.0  # when a node last counted as slow
        self.log: list[str] = []
        self.placements: list[Placement] = []  # the oldest first
        self._cluster = cluster
        self._kinds = kinds
        self._plan = episodes(seed, cluster.names, kinds)
        self._report = report
        self._started_at = time.monotonic()
        self._active: dict[Fault, float] = {}
        self._down: dict[Fault, tuple[str, ...]] = {}

    def inject_faults(self, until: float, after_episode: Callable[[], None]) -> None:
        """Inject faults until a time, and heal all of them at the end. `after_episode` is called after each episode.

        Raises:
            ClusterFailure: a node has ended by itself, or the cluster did not recover.
        """
        try:
            while time.monotonic() < until:
                self._run_episode(next(self._plan))
                after_episode()
        finally:
            self._heal_all()

    # -- the state of the cluster ---------------------------------------------------------------------------

    def wait_until_healthy(self) -> Cluster:
        """Wait until all replicas are in sync, and return the cluster's state.

        If that takes longer than 30 s, besides the wait of a node that counts as slow, add it to `late_recoveries`.

        Raises:
            ClusterFailure: the cluster has not recovered after `GIVE_UP_AFTER_S` either.
        """
        began_at, is_late = time.monotonic(), False
        while True:
            seen, why = self._read_state()
            if seen is not None and not why:
                self.recovery_times_s.append(time.monotonic() - began_at)
                return seen
            waited_s = time.monotonic() - min(max(began_at, self._slow_node_at), began_at + WAIT_S_MAX)
            if waited_s > HEALTHY_WITHIN_S and not is_late:
                is_late = True
                self.late_recoveries.append(f"not recovered {HEALTHY_WITHIN_S:g} s after the last fault: {why}")
                self.note(self.late_recoveries[-1])
            if waited_s > GIVE_UP_AFTER_S:
                raise ClusterFailure(f"not recovered {GIVE_UP_AFTER_S:g} s after the last fault: {why}")
            self.check_processes()
            time.sleep(_POLL_EVERY_S)

    def wait_until_balanced(self) -> int:
        """Wait until leaders are balanced, for at most 30 s. Return `leader_imbalance`."""
        give_up_at = time.monotonic() + HEALTHY_WITHIN_S
        while True:
            seen, _ = self._read_state()
            imbalance = leader_imbalance(seen) if seen is not None else -1
            if imbalance in (0, 1) or time.monotonic() > give_up_at:
                return imbalance
            time.sleep(_POLL_EVERY_S)

    def _read_state(self) -> tuple[Cluster | None, str]:
        try:
            with self._cluster.connect(timeout=1.0) as client:
                seen = client.cluster()
            facts = {name: ask_status(address, 1.0) for name, address in self._cluster.addresses.items()}
        except GimmalError as error:
            return None, str(error)
        if any(fact.get("slow") for fact in facts.values()):
            self._slow_node_at = time.monotonic()
        self.placements.append(Placement(time.monotonic(), [row.replicas for row in seen.partitions]))
        return seen, unhealthy_reason(seen, facts)

    def check_processes(self) -> None:
        """Raise ClusterFailure if a node has ended by itself."""
        down = {name for names in self._down.values() for name in names}
        ended = [name for name in self._cluster.names if name not in down and name not in self._cluster.pids]
        if ended:
            raise ClusterFailure(f"{' '.join(ended)} ended without a request")

    # -- the plan -------------------------------------------------------------------------------------------

    def _run_episode(self, episode: Episode) -> None:
        if any(fault.kind in CRASHES for fault in episode.faults):
            self.wait_until_healthy()
        began_at = time.monotonic()
        moments = [(fault.at_s, self._begin, fault) for fault in episode.faults]
        moments += [(fault.at_s + fault.lasts_s, self._end, fault) for fault in episode.faults]
        for at_s, act, fault in sorted(moments, key=lambda moment: moment[0]):
            time.sleep(max(0.0, began_at + at_s - time.monotonic()))
            self.check_processes()
            act(fault)
        time.sleep(episode.pause_s)

    def _begin(self, fault: Fault) -> None:
        now = time.monotonic()
        if fault.kind in CRASHES:
            victims = self._crash(fault)
            if not victims:
                return
            self._down[fault] = victims
        elif fault.kind is Kind.PAUSE:
            if fault.nodes[0] not in self._cluster.pids:
                self.skipped[f"{fault.kind} of a node that is down"] += 1
                return
            self._cluster.pause(fault.nodes[0])
        else:
            self._cut(fault)
        self._active[fault] = now
        self.injected[fault.kind] += 1
        delay = f" by {fault.delay_s:.2f} s" if fault.delay_s else ""
        self.note(f"{describe(fault.kind, self._down.get(fault, fault.nodes))}{delay}, for {fault.lasts_s:.1f} s")

    def _end(self, fault: Fault) -> None:
        began_at = self._active.pop(fault, None)
        if began_at is None:
            return
        nodes = fault.nodes
        if fault.kind in CRASHES:
            nodes = self._down.pop(fault)
            for name in nodes:
                self._cluster.start(name)
        elif fault.kind is Kind.PAUSE:
            if fault.nodes[0] in self._cluster.pids:
                self._cluster.resume(fault.nodes[0])
        else:
            self._cluster.heal()
            for other in self._active:  # `heal` ends all network faults: inject the others again
                if other.kind not in CRASHES and other.kind is not Kind.PAUSE:
                    self._cut(other)
        self.intervals.append(FaultInterval(fault.kind, nodes, began_at, time.monotonic()))

    def _heal_all(self) -> None:
        for fault in list(self._active):
            self._end(fault)
        self._cluster.heal()

    def _cut(self, fault: Fault) -> None:
        nodes = fault.nodes
        others = [name for name in self._cluster.names if name not in nodes]
        match fault.kind:
            case Kind.ISOLATE | Kind.ISOLATE_ALL:
                self._cluster.isolate(nodes[0], clients=fault.kind is Kind.ISOLATE_ALL)
            case Kind.CUT | Kind.CUT_ONE_WAY:
                self._cluster.partition(nodes, others, one_way=fault.kind is Kind.CUT_ONE_WAY)
            case _:
                for sender, receiver in itertools.pairwise(nodes):
                    self._cluster.slow(sender, receiver, fault.delay_s)

    # -- crashes --------------------------------------------------------------------------------------------

    def _crash(self, fault: Fault) -> tuple[str, ...]:
        """End the nodes of a fault and return them. Return none if the crash could lose data."""
        name = fault.nodes[0]
        if fault.kind is Kind.KILL:
            self._cluster.kill(name)
            return (name,)
        if fault.kind is Kind.KILL_TWO:
            return self._kill_two(fault.nodes)
        try:
            self._cluster.stop(name)
        except NoRoute as error:
            self.skipped["SIGTERM that became SIGKILL after 10 s"] += 1
            self.note(str(error))
        return (name,)

    def _kill_two(self, preferred: tuple[str, ...]) -> tuple[str, ...]:
        seen = self.wait_until_healthy()
        (leader,) = self._meta_leaders() or ("",)
        victims = pair_to_kill(seen, preferred, leader) if leader else None
        if victims is None:
            self.skipped["kill of two without a meta leader"] += 1
            return ()
        for name in victims:
            self._cluster.pause(name)
        time.sleep(_HOLD_S)  # let messages in flight reach the meta group
        try:
            with gimmal.connect(self._cluster.addresses[leader], timeout=1.0) as client:
                is_safe = survives(client.cluster(), victims) and self._meta_leaders(victims) == (leader,)
        except GimmalError:
            is_safe = False
        for name in victims:
            if is_safe:
                self._cluster.kill(name)
            else:
                self._cluster.resume(name)
        if not is_safe:
            self.skipped["kill of two without a third in-sync replica"] += 1
        return victims if is_safe else ()

    def _meta_leaders(self, without: tuple[str, ...] = ()) -> tuple[str, ...]:
        found = []
        for name in self._cluster.names:
            if name not in without:
                try:
                    if ask_status(self._cluster.addresses[name], 1.0)["meta_role"] == "leader":
                        found.append(name)
                except GimmalError:
                    continue
        return tuple(found) if len(found) == 1 else ()

    # -- reports --------------------------------------------------------------------------------------------

    def note(self, text: str) -> None:
        """Report a line and keep it in `log`, with the seconds since the start."""
        line = f"{time.monotonic() - self._started_at:7.1f} s  {text}"
        self.log.append(line)
        self._report(line)

    def text(self) -> str:
        """Return the number of faults by kind, and the times to recovery."""
        counts = ", ".join(f"{kind} {self.injected[kind]}" for kind in self._kinds)
        skipped = "".join(f"; skipped: {what} {count}" for what, count in self.skipped.items())
        waits = sorted(self.recovery_times_s)
        times = f"median {waits[len(waits) // 2]:.1f} s, longest {waits[-1]:.1f} s" if waits else "none"
        return f"faults: {counts}{skipped}\ntime until all replicas were in sync before a crash: {times}"
