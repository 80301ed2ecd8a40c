"""The stage of leases: the whole nodes a to d, which lead the partitions 0 to 3. a, b and c are the voters.

    nodes                  start the cluster: a leads the meta group, and each node has a lease
    clock b 1.02           from now on the clock of b runs at this rate
    run 0.5 | until 3.2    let seconds pass | let them pass until that time; a message takes 1 ms
    hang b | suspend b     the process hangs | its machine is suspended; its messages wait
    resume b               it continues, and first reads the messages of other nodes
    stall b nodes 0.5      b will hang for so long just before it next reads this socket (nodes or clients)
    lose a->b c->b         these links lose all messages from now on; `lose of-raft a->b`: only those of Raft;
                           `lose but-leases a->b`: all but Heartbeat and HeartbeatReply
    delay a->b             the same, but the messages arrive when the link is repaired, the newest first
    heal [a->c]            repair all links, or these
    refused a b            a connection from a to b is refused, so a believes that the process of b has exited
    campaign c             c starts an election in the meta group, whose voters believe that their leader has failed
    transfer b 1 c         b starts to transfer the leadership of partition 1 to c
    read b 1 | write b 1   a client reads | writes a key of partition 1 at b, with the epoch that b knows
    replies                show the new replies to clients
    show                   show the leader of the meta group, and each node's partitions and lease, by its own clock

Lines begin with the true time. Whenever a partition gets a new leader, the stage also reads from each node that may
still believe that it leads, as `tests.sim.cluster.leases` does. The transcript fails if a node serves such a read.
"""

from collections.abc import Callable, Iterator
from typing import Any

from gimmal.cluster.table import FENCED
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.store.keys import GET, set_command
from gimmal.wire.messages import Refusal, Reply, Request
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.meta_states import CLUSTER
from tests.sim.cluster.leases.host import Host
from tests.sim.cluster.leases.plan import Plan
from tests.sim.cluster.leases.read_checks import KEYS
from tests.sim.cluster.leases.world import CONCERNS, Cut, World

FOREVER = float("inf")
SOCKETS = ("nodes", "clients")


class Stage:
    """Performs the commands above."""

    def __init__(self) -> None:
        self.world = World(Plan(1, (1.0,) * 4, (0.0,) * 4, 0.001, 0.0, 0.0, {}, 1.0))
        self.world.on_answers = self.on_answers
        self.delayed: list[tuple[Host, Host, PeerMessage]] = []
        self.world.keep = lambda *packet: self.delayed.append(packet)
        self.count = 1_000_000  # beyond those of the witness
        self.asked: dict[int, str] = {}
        self.replies_seen: list[str] = []
        self.suspended_at: dict[str, float] = {}
        self.commands: dict[str, Callable[..., Iterator[str]]] = {
            name: getattr(self, name)
            for name in (
                "nodes",
                "clock",
                "run",
                "until",
                "hang",
                "suspend",
                "resume",
                "stall",
                "lose",
                "delay",
                "heal",
            )
        } | {
            name: getattr(self, name)
            for name in ("refused", "campaign", "transfer", "read", "write", "replies", "show")
        }

    def perform(self, command: str, arguments: list[str]) -> Iterator[str]:
        if command not in self.commands:
            raise ValueError(f"no command {command!r}; there are: {', '.join(self.commands)}")
        return self.commands[command](*arguments)

    def host(self, name: str) -> Host:
        return self.world.host_by_address[f"{name}:7701"]

    # -- time

    def nodes(self) -> Iterator[str]:
        self.campaign_soon("a")
        for host in self.world.hosts:
            self.world.turn(host, host.on_timer)
        yield from self.until("3")
        yield from self.show()

    def campaign_soon(self, name: str) -> None:
        control = self.host(name).core.control
        control.meta.campaign()
        control.has_work = True

    def clock(self, name: str, rate: str) -> Iterator[str]:
        self.host(name).clock.set_rate(self.world.time, float(rate))
        yield from ()

    def run(self, seconds: str) -> Iterator[str]:
        return self.until(str(self.world.time + float(seconds)))

    def until(self, moment: str) -> Iterator[str]:
        self.world.run_until(float(moment))
        yield from ()

    def hang(self, name: str) -> Iterator[str]:
        self.host(name).hangs = True
        yield from ()

    def suspend(self, name: str) -> Iterator[str]:
        self.suspended_at[name] = self.world.time
        return self.hang(name)

    def resume(self, name: str) -> Iterator[str]:
        since = self.suspended_at.pop(name, self.world.time)
        host = self.host(name)
        self.world.resume(host, self.world.time - since, (host.from_nodes, host.from_clients))
        yield from ()

    def stall(self, name: str, socket: str, seconds: str) -> Iterator[str]:
        host = self.host(name)
        self.world.stall(host, (host.from_nodes, host.from_clients)[SOCKETS.index(socket)], float(seconds))
        yield from ()

    # -- links, and what is believed

    def lose(self, *words: str) -> Iterator[str]:
        return self.cut(words, is_lost=True)

    def delay(self, *words: str) -> Iterator[str]:
        return self.cut(words, is_lost=False)

    def cut(self, words: tuple[str, ...], *, is_lost: bool) -> Iterator[str]:
        concerns = CONCERNS[words[0] if words[0] in CONCERNS else "all"]
        for sender, _, to in (word.partition("->") for word in words if word not in CONCERNS):
            self.world.cuts[sender, to] = Cut(FOREVER, concerns, is_lost)
        yield from ()

    def heal(self, *words: str) -> Iterator[str]:
        links = {(sender, to) for sender, _, to in (word.partition("->") for word in words)} or set(self.world.cuts)
        for link in links:
            del self.world.cuts[link]
        arriving = [packet for packet in self.delayed if (packet[0].name, packet[1].name) in links]
        self.delayed = [packet for packet in self.delayed if packet not in arriving]
        for packet in reversed(arriving):
            self.world.arrive(*packet)
        yield from ()

    def refused(self, name: str, victim: str) -> Iterator[str]:
        host = self.host(name)
        self.world.turn(host, host.on_refused, f"{victim}:7701")
        yield from ()

    def campaign(self, name: str) -> Iterator[str]:
        for host in self.world.hosts:
            raft = host.core.control.meta.group.raft
            raft.on_leader_gone(host.read().seconds)
        self.campaign_soon(name)
        self.world.turn(self.host(name), self.host(name).on_timer)
        yield from ()

    def transfer(self, name: str, partition: str, target: str) -> Iterator[str]:
        host = self.host(name)
        view = host.core.data.serving.replica_manager.replicas[int(partition)].view
        assert view is not None
        transfer = LeadershipTransfer(int(partition), view.epoch, view.version, target)
        host.core.data.transfer_leaderships([transfer], host.read())
        self.world.turn(host, host.on_timer)
        yield from ()

    # -- clients

    def read(self, name: str, partition: str) -> Iterator[str]:
        return self.ask(name, int(partition), "read", (GET, KEYS[int(partition)]))

    def write(self, name: str, partition: str) -> Iterator[str]:
        return self.ask(name, int(partition), "write", set_command(KEYS[int(partition)], b"\1"))

    def ask(self, name: str, partition: int, what: str, command: tuple[Any, ...]) -> Iterator[str]:
        host = self.host(name)
        number = self.count = self.count + 1
        host.time = self.world.time
        epoch = host.core.data.serving.replica_manager.replicas[partition].epoch
        self.asked[number] = f"{what} of partition {partition} in epoch {epoch}"
        request = Request(CLUSTER, 0, 0, 0, 0, 5_000, ((number, partition, epoch, 0, 0, command),))
        host.from_clients.waiting.append((b"stage", request))
        self.world.look(host, host.from_clients)
        if number in self.asked:
            yield "no reply yet"
        yield from self.replies()

    def on_answers(self, host: Host, peer: bytes, reply: Reply) -> None:
        if peer != b"stage":
            return
        lease = "under its lease" if host.core.data.serving.leadership.is_leased else "without a lease"
        for number in reply.numbers:
            self.replies_seen.append(f"{self.when()}  {host.name} serves a {self.asked.pop(number)}, {lease}")
        for number, refusal, _ in reply.refusals:
            what = self.asked.pop(number)
            self.replies_seen.append(f"{self.when()}  {host.name} refuses a {what}: {Refusal(refusal).name}")

    def replies(self) -> Iterator[str]:
        seen, self.replies_seen = self.replies_seen, []
        yield from seen

    # -- output

    def when(self) -> str:
        return f"{self.world.time:6.3f}"

    def show(self) -> Iterator[str]:
        tables = [host.core.control.table_sync.version for host in self.world.hosts]
        newest = self.world.hosts[tables.index(max(tables))].core.control.table_sync.table
        fenced = [row.name for row in newest.nodes if row.status == FENCED] if newest is not None else []
        for host in self.world.hosts:
            host.time = self.world.time
            core = host.core
            left = core.control.lease_until() - host.read().seconds
            lease = f"a lease for {left:.2f} s" if left > 0 else "no lease"
            leads = " ".join(
                str(p) for p, replica in core.data.serving.replica_manager.replicas.items() if replica.leader_state
            )
            also = ", leads the meta group" if core.control.meta.is_leader else ""
            also += ", is fenced" if host.name in fenced else ""
            also += ", hangs" if host.hangs else ""
            also += ", has an older table" if core.control.table_sync.version < max(tables) else ""
            yield f"{self.when()}  {host.name}: leads {leads or 'nothing'}, {lease}{also}"
