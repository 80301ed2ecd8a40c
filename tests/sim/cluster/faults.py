"""Fault injection for a schedule: each kind of fault is a method that injects it now and schedules its end.

`heal` ends all faults and prevents new ones. A fault without a suitable target is skipped. Injected faults are counted,
so that tests can check that each kind occurs.
"""

from collections.abc import Callable, Iterable
from itertools import combinations, count
from typing import TYPE_CHECKING, Final

from tests.sim.cluster import plan as kinds
from tests.sim.cluster.clocks import DRIFT_MAX
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.network import Machine, NetworkConditions
from tests.sim.cluster.world import CRASH_POINTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.sim.cluster.budget import Budget
    from tests.sim.cluster.client import ClientMachine
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.world import World

_WALL_JUMP_MS: Final = 3_600_000
_LASTS_MAX_S: Final = 20.0
_WITH_CLIENTS: Final = 0.5
_WATCH_LEADERS_EVERY_S: Final = 0.02
_TRIGGER_WITHIN_S: Final = 0.4
_NEW_LEADER_RATE: Final = 0.3

Cut = tuple[list[Machine], list[Machine]]


class Faults:
    """The faults of one schedule."""

    def __init__(self, world: "World", plan: "Plan", budget: "Budget", clients: "Sequence[ClientMachine]" = ()) -> None:
        self._world = world
        self._plan = plan
        self._budget = budget
        self._clients = clients
        self._rng = world.rng
        self._cuts: list[Cut] = []
        self.is_over = False
        self._numbers = count(1)
        self._last_leader: tuple[Host | None, int, int] = (None, 0, 0)
        self._last_candidate: tuple[Host | None, int, bool] = (None, 0, False)
        self._methods: dict[str, Callable[[], None]] = {
            kinds.CLOG: self.clog,
            kinds.PARTITION: self.partition,
            kinds.ONE_WAY: self.one_way,
            kinds.PAUSE: self.pause,
            kinds.CRASH: self.crash,
            kinds.CRASH_IN_WRITE: self.crash_in_write,
            kinds.CLOCKS: self.clocks,
            kinds.PARTIAL: self.partial_partition,
            kinds.NEW_ADDRESS: self.new_addresses,
            kinds.ONLY_SENDS: self.block_peer_port,
        }
        assert set(self._methods) == {*kinds.RECURRING, *kinds.RECURRING_RARELY}

    def begin(self) -> None:
        """Schedule the first fault; each one schedules the next."""
        if self._plan.weights:
            self._world.plan(self._plan.faults_after_s + self._pause_s(), self._inject_next)
        if kinds.ISOLATE_LEADER in self._plan.kinds:
            self._world.plan(self._plan.faults_after_s, self._watch_leaders)

    def _inject_next(self) -> None:
        if self.is_over:
            return
        names, weights = list(self._plan.weights), list(self._plan.weights.values())
        if len(self._home()) > 1:
            self._methods[self._rng.choices(names, weights)[0]]()
        self._world.plan_in(self._pause_s(), self._inject_next)

    def _pause_s(self) -> float:
        return self._rng.expovariate(1 / self._plan.fault_every_s)

    def _lasts_s(self) -> float:
        return min(_LASTS_MAX_S, self._rng.expovariate(1 / self._plan.fault_lasts_s))

    def _home(self) -> list[Host]:
        return [host for host in self._world.hosts if host.group == HOME and host.generation and not host.retired]

    def _one_up(self) -> Host | None:
        up = [host for host in self._home() if host.is_up]
        return self._rng.choice(up) if up else None

    # -- links ------------------------------------------------------------------------------------------------

    def clog(self) -> None:
        """Hold back the messages on one link, or on all links to one host, and then deliver them together.

        Sometimes only one of the two connections between nodes is held back, so that the other one overtakes it.
        """
        hosts = self._home()
        target = self._rng.choice(hosts)
        others: list[Machine] = [host for host in hosts if host is not target]
        if self._rng.random() < _WITH_CLIENTS:
            others += self._clients
        sources = others if self._rng.random() < 0.5 else [self._rng.choice(others)]
        until = min(self._world.now + self._lasts_s(), self._plan.heal_at)
        part = self._rng.choice(("links", "links", "main connections", "bulk connections"))
        for source in sources:
            link = self._world.network.link(source, target.address)
            if part == "links":
                link.clogged_until = until
            else:
                (link.main if part == "main connections" else link.bulk).stalled_until = until
        event = "clogs" if part == "links" else "stalled_connections"
        self._record(event, f"{part} to {target.name} from {_names(sources)} are clogged until {until:.3f}")

    def partition(self) -> None:
        """Partition the hosts into two sides."""
        one, other = self._sides()
        if one and other:
            self.cut([(one, other), (other, one)], self._lasts_s())
            self._record("partitions", f"partition between {_names(one)} and {_names(other)}")

    def one_way(self) -> None:
        """Drop all messages from some hosts to others, in one direction."""
        one, other = self._sides()
        if one and other:
            self.cut([(one, other)], self._lasts_s())
            self._record("one_way_partitions", f"one-way partition from {_names(one)} to {_names(other)}")

    def block_peer_port(self) -> None:
        """Drop all messages of other nodes to one host. It still sends, and clients still reach it."""
        target = self._rng.choice(self._home())
        self.cut([([*self._home()], [target])], 2 * self._lasts_s())
        self._record("peer_ports_blocked", f"{target.name} can only send")

    def partial_partition(self) -> None:
        """Cut some links between hosts in both directions. Other hosts may still reach both ends."""
        pairs = list(combinations(self._home(), 2))
        cut = self._rng.sample(pairs, self._rng.randint(1, (len(pairs) + 1) // 2))
        self.cut(both_ways(cut), 2 * self._lasts_s())
        self._record("partial_partitions", f"links {', '.join(_names([*pair]) for pair in cut)} are cut")

    def _sides(self) -> Cut:
        one, other = self._sides_of_hosts()
        if one and other and self._rng.random() < _WITH_CLIENTS:
            for client in self._clients:
                (one if self._rng.random() < 0.5 else other).append(client)
        return one, other

    def _sides_of_hosts(self) -> Cut:
        hosts: list[Machine] = [*self._home()]
        self._rng.shuffle(hosts)
        shape = self._rng.random()
        if shape < 0.3:
            return hosts[:1], hosts[1:]
        if shape < 0.6:
            return hosts[1:], hosts[:1]
        if shape < 0.75:
            return hosts[:1], hosts[1:2]
        size = self._rng.randint(1, max(1, len(hosts) - 1))
        return hosts[:size], hosts[size:]

    def cut(self, cuts: list[Cut], lasts_s: float) -> None:
        """Cut links in one direction each, and schedule their healing."""
        for cut in cuts:
            self._world.network.cut(*cut, 1)
            self._cuts.append(cut)
        self._world.plan_in(lasts_s, lambda: self._heal_cuts(cuts))

    def _heal_cuts(self, cuts: list[Cut]) -> None:
        for cut in cuts:
            if any(cut is standing for standing in self._cuts):
                self._cuts = [standing for standing in self._cuts if standing is not cut]
                self._world.network.cut(*cut, -1)

    def _watch_leaders(self) -> None:
        """React to a new candidate, a new meta leader or a new partition leader."""
        if self.is_over:
            return
        latest = self._world.checks.replicas.latest_leader
        if latest != self._last_leader:
            self._last_leader = latest
            host = latest[0]
            if host is not None and host.group == HOME and self._rng.random() < _NEW_LEADER_RATE:
                delay_s = self._rng.uniform(0.0, _TRIGGER_WITHIN_S)
                self._world.plan_in(delay_s, lambda leader=host: self.disturb_new_leader(leader))  # type: ignore[misc]
        contender = self._world.checks.raft.latest_contender
        if contender != self._last_candidate:
            self._last_candidate = contender
            host, _, has_won = contender
            if host is not None and host.group == HOME and self._rng.random() < 0.5:
                delay_s = self._rng.uniform(0.0, _TRIGGER_WITHIN_S) if has_won else 0.0
                self._world.plan_in(delay_s, lambda: self.isolate_leader(host))
        self._world.plan_in(_WATCH_LEADERS_EVERY_S, self._watch_leaders)

    def isolate_leader(self, target: Host) -> None:
        """Drop the messages of a candidate or leader before its requests have reached all nodes."""
        others: list[Machine] = [host for host in self._home() if host is not target]
        if self.is_over or not others:
            return
        receivers = others if self._rng.random() < 0.5 else self._rng.sample(others, self._rng.randint(1, len(others)))
        self.cut([([target], receivers)], self._lasts_s())
        self._record(
            "leader_isolations",
            f"messages from {target.name}, a candidate or leader, to {_names(receivers)} are dropped",
        )

    def disturb_new_leader(self, target: Host) -> None:
        """Pause, kill or isolate a new partition leader before all replicas follow it."""
        if self.is_over or not target.is_up:
            return
        self._record("new_leader_faults", f"{target.name} is a new partition leader")
        chance = self._rng.random()
        if chance < 0.3:
            self._world.pause(target, self._lasts_s())
        elif chance < 0.5 and self._budget.may_crash(target):
            self._world.kill(target)
            self.restart_later(target)
        else:
            self.isolate_leader(target)

    # -- processes --------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Stop a process as SIGSTOP does."""
        host = self._one_up()
        if host is not None:
            seconds = self._rng.choice((0.1, 1.0, 1.0)) * self._lasts_s()
            self._world.pause(host, seconds)
            self._record("pauses", f"{host.name} is stopped for {seconds:.3f} s")

    def crash(self) -> None:
        """Kill a process, or with disks several, and schedule their restart."""
        victims = [self._one_up()]
        if self._rng.random() < 0.25:
            victims += [host for host in self._home() if host.is_up and self._rng.random() < 0.7]
        for host in victims:
            if host is not None and self._budget.may_crash(host):
                self._world.kill(host)
                self.restart_later(host)

    def crash_in_write(self) -> None:
        """Mark a process to crash during its next write."""
        host = self._one_up()
        if host is not None:
            host.crash_point = self._rng.choice(CRASH_POINTS)
            generation = host.generation
            self._world.plan_in(self._lasts_s() + 1.0, lambda: self._clear_crash_point(host, generation))

    def _clear_crash_point(self, host: Host, generation: int) -> None:
        if host.generation == generation:
            host.crash_point = ""
            if not host.is_up and not self.is_over:
                self.restart_later(host)

    def new_addresses(self) -> None:
        """Restart one machine or all with other addresses: new ones, or those that the others have had."""
        if any(host.is_up and not host.identity.incarnation for host in self._home()):
            return  # it would look for the cluster at its outdated seeds
        chosen = self._home() if self._rng.random() < 0.6 else [self._rng.choice(self._home())]
        for host in chosen:
            if self._budget.may_crash(host):
                self._world.kill(host)
                self.restart_later(host)
        hosts = [host for host in chosen if not host.is_up]
        old = [host.address for host in hosts]
        new = [kinds.address_of(f"{host.name}-{next(self._numbers)}") for host in hosts]
        if len(hosts) > 1 and self._rng.random() < 0.3:
            new = [*old[1:], old[0]]
        if hosts:
            self._world.readdress(dict(zip(old, new, strict=True)))
            event = "all_addresses_changed" if len(hosts) == len(self._home()) else "some_addresses_changed"
            self._record(event, f"{_names([*hosts])} get the addresses {', '.join(new)}")

    def restart_later(self, host: Host) -> None:
        """Schedule the restart of a process."""
        delay_s = 0.05 + self._rng.expovariate(1 / self._plan.restart_after_s)
        self._world.plan_in(delay_s, lambda: self.restart(host))

    def restart(self, host: Host) -> None:
        """Start a machine's process if it is down."""
        if not host.is_up and not host.retired:
            self._world.start(host)

    # -- clocks -----------------------------------------------------------------------------------------------

    def clocks(self) -> None:
        """Change the rate of a host's clocks and the time of its wall clock."""
        host = self._rng.choice(self._home())
        host.clock.set_rate(self._world.now, 1 + self._rng.uniform(-DRIFT_MAX, DRIFT_MAX))
        host.clock.shift_wall(self._rng.randint(-_WALL_JUMP_MS, _WALL_JUMP_MS))
        self._world.rearm(host)
        self._record("clock_changes", f"clocks of {host.name} change")

    # -- healing ----------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Prevent new faults. Those that have begun end at their times."""
        self.is_over = True
        for host in self._world.hosts:
            host.crash_point = ""

    def heal(self) -> None:
        """End all faults, prevent new ones, and restart processes that are down."""
        self.stop()
        self._cuts.clear()
        self._world.network.heal(self._healthy_conditions())
        for host in self._world.hosts:
            host.stopped_until = min(host.stopped_until, self._world.now)
            if host.is_up:
                self._world.poke(host)
            elif host.generation and not host.retired:
                self._world.plan_in(self._rng.uniform(0.0, 1.0), lambda host=host: self.restart(host))  # type: ignore[misc]
        self._record("heals", "all faults are healed")

    def _healthy_conditions(self) -> NetworkConditions:
        return NetworkConditions(uses_codec=self._plan.conditions.uses_codec)

    def _record(self, event: str, text: str) -> None:
        self._world.counts[event] += 1
        self._world.note(text)


def both_ways(pairs: Iterable[tuple[Machine, Machine]]) -> list[Cut]:
    """Return the cuts of the links between pairs of machines."""
    return [([source], [target]) for pair in pairs for source, target in (pair, pair[::-1])]


def _names(hosts: list[Machine]) -> str:
    return ",".join(host.name for host in hosts)
