"""The stage of replication: one partition on a few nodes, a network that the script controls, and a meta group.

    replicas n1 n2 n3 [keep 0]  n1 leads; the logs keep so many bytes for a follower that is behind
    replicas n1 n2 n3 spare n4  the same, with a node that has no replica
    write n1 a b                a client writes the keys a and b at n1
    write-large n1 a b          the same, with values so large that each needs a message of its own
    read n1 a                   a client reads the key a at n1, which has a lease
    verified-read n1 a          the same without a lease, so n1 asks its followers whether it still leads
    deliver [n1->n2 [first 1]]  deliver the messages in flight: all, those of one link, or the first of these
    settle                      deliver until nothing is in flight
    lose [n1->n2]               lose the messages in flight
    cut n1 | heal               lose all messages from and to a node from now on | repair the network
    run 0.3                     let seconds pass, in which messages arrive at once
    log [n1 ...]                show logs: each entry with its epoch, and the commit position
    compare n1 n3               show whether two replicas have the same state
    compact n1 3                n1 frees its log up to that entry

Write sessions. Repeating an operation sends a duplicate, with the id that the session had the first time:

    open n1 s                   a client opens the session s at n1
    incr n1 s 2 [watermark 2]   operation 2 of s, an INCR, reaches n1; the client has all replies below the watermark
    close n1 s                  n1 closes s as idle

The meta group. Its decisions change the partition's row in the cluster table, which nodes get only with `send-table`:

    elect n2                    make the in-sync replica n2 the leader
    fence n3 | unfence n3       declare n3 failed | let it return
    restart n3                  n3 restarts without its data, as a new incarnation
    reassign n2 n3 n4           move the replicas to these nodes
    transfer n1 n2              n1 stops serving, and asks for n2 as the leader
    decide n1 [no]              grant the pending request of n1, or refuse it
    decide-again                a duplicate of the last request reaches the meta group
    reply n1                    n1 gets the reply to its request
    send-table [n1 ...]         these nodes get the cluster table; by default all
    row                         show the row

In the output, `n3@2` is incarnation 2 of n3, and `4 a (epoch 1)` is entry 4, which writes the key a. ISR means the
in-sync replicas. `docs/internals/replication.md#terms` has the other terms.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from gimmal.replication.append_pipeline import BATCH_BYTES
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import LOG_BYTES
from gimmal.store import keys as kv
from gimmal.store.results import Refused
from gimmal.store.sessions import CLOSE_SESSION, OPEN_SESSION
from tests.harness.replicas.replica_group import get, set_
from tests.harness.replicas.replica_group_with_meta import ReplicaGroupWithMeta
from tests.sim.replication import request_hooks
from tests.transcripts.replication_text import described, entry_text


class Attempt(NamedTuple):
    """An attempt at an operation of a session: the ticket of what it proposes. `text` is for people."""

    partition: int
    session: int
    number: int
    low_watermark: int
    text: str


class Stage:
    """Performs the commands above on one `ReplicaGroupWithMeta`."""

    def __init__(self) -> None:
        self.on = ReplicaGroupWithMeta("n1")
        self.shown: dict[str, str] = {}
        self.sessions: dict[str, int] = {}
        self.attempts: dict[tuple[str, str], Attempt] = {}
        self.memories: dict[str, request_hooks.Memory] = {}
        self.commands: dict[str, Callable[..., Iterator[str]]] = {
            "replicas": self.replicas,
            "write": self.write,
            "write-large": self.write_large,
            "read": self.read,
            "verified-read": self.verified_read,
            "open": self.open,
            "incr": self.incr,
            "close": self.close,
            "deliver": self.deliver,
            "settle": self.settle,
            "lose": self.lose,
            "cut": self.cut,
            "heal": self.heal,
            "run": self.run,
            "log": self.log,
            "compare": self.compare,
            "compact": self.compact,
            "elect": self.elect,
            "fence": self.fence,
            "unfence": self.unfence,
            "restart": self.restart,
            "reassign": self.reassign,
            "transfer": self.transfer,
            "decide": self.decide,
            "decide-again": self.decide_again,
            "reply": self.reply,
            "send-table": self.send_table,
            "row": self.row,
        }

    def perform(self, command: str, arguments: list[str]) -> Iterator[str]:
        if command not in self.commands:
            raise ValueError(f"{command}: no such command")
        yield from self.commands[command](*arguments)
        yield from self.changes()

    # -- commands

    def replicas(self, *words: str) -> Iterator[str]:
        place = words.index("keep") if "keep" in words else len(words)
        kept = int(words[place + 1]) if place < len(words) else LOG_BYTES
        names = words[: words.index("spare")] if "spare" in words else words[:place]
        self.on, self.shown = ReplicaGroupWithMeta(*names, spare=words[len(names) + 1 : place], log_bytes=kept), {}
        yield from ()  # `changes` shows the replicas

    def write(self, name: str, *keys: str) -> Iterator[str]:
        self.on.write(name, *keys)
        yield from ()

    def write_large(self, name: str, *keys: str) -> Iterator[str]:
        for key in keys:
            self.on.propose(name, key, set_(key, bytes(BATCH_BYTES)))
        yield from ()

    def read(self, name: str, key: str) -> Iterator[str]:
        replica = self.on.replica(name)
        if replica.leader_state is None:
            yield f"{name}: does not lead"
        elif not replica.is_ready:
            yield f"{name}: does not know yet what is committed"
        else:
            yield f"{name}: {self.found(replica, key)}"

    def found(self, replica: Replica, key: str) -> str:
        record = replica.read(get(key), self.on.instant().unix_ms)
        return f"{key} {'is missing' if record is None else 'exists'}"

    def verified_read(self, name: str, key: str) -> Iterator[str]:
        replica = self.on.replica(name)
        if not replica.is_ready:
            yield f"{name}: does not know what is committed"
        else:
            self.on.replica_manager[name].confirm(replica, key)

    # -- sessions

    def open(self, name: str, session: str) -> Iterator[str]:
        number = ord(session[0])  # the client's own; it counts for nothing
        self.propose(name, Attempt(0, 0, number, 0, session), (OPEN_SESSION, self.on.replica(name).log.last + 1))
        yield from ()

    def incr(self, name: str, session: str, number: str, *low_watermark: str) -> Iterator[str]:
        attempt = self.attempts.get((session, number))
        if attempt is None:
            lowest = int(low_watermark[1]) if low_watermark else 0
            attempt = Attempt(0, self.sessions[session], int(number), lowest, f"operation {number} of {session}")
            self.attempts[session, number] = attempt
        memory = self.memories.setdefault(name, {})
        known = request_hooks.known_reply(memory, self.on.replica(name), attempt)
        if known is request_hooks.NOTHING:
            self.propose(name, attempt, kv.incr_command(b"counter", 1))
        elif known is not request_hooks.SILENCE:
            yield from self.replied(name, attempt, known)

    def close(self, name: str, session: str) -> Iterator[str]:
        number = self.sessions[session]
        reply_cache = self.on.replica(name).engine.sessions.write_sessions[number]
        self.propose(name, None, (CLOSE_SESSION, number, reply_cache.highest))
        yield from ()

    def propose(self, name: str, attempt: Attempt | None, command: tuple[Any, ...]) -> None:
        replica = self.on.replica(name)
        assert replica.leader_state is not None, f"{name} does not lead"
        origin = attempt[1:4] if attempt is not None else (0, 0, 0)
        self.on.replica_manager[name].propose(replica, attempt, origin, command, self.on.instant().unix_ms)

    # -- the network

    def deliver(self, link: str = "", *first: str) -> Iterator[str]:
        packets = self.on.take(link)
        count = int(first[1]) if first else len(packets)
        self.on.in_flight = packets[count:] + self.on.in_flight
        for packet in packets[:count]:
            yield described(packet)
            self.on.deliver_packet(packet)
            yield from ("  " + line for line in self.changes())

    def settle(self) -> Iterator[str]:
        while packets := self.on.take():
            for packet in packets:
                self.on.deliver_packet(packet)
                yield from self.changes()

    def lose(self, link: str = "") -> Iterator[str]:
        yield from map(described, self.on.take(link))

    def cut(self, name: str) -> Iterator[str]:
        self.on.cuts.add(name)
        yield from ()

    def heal(self) -> Iterator[str]:
        self.on.cuts.clear()
        yield from ()

    def run(self, seconds: str) -> Iterator[str]:
        self.on.run(float(seconds))
        yield from ()

    def log(self, *names: str) -> Iterator[str]:
        for name in names or tuple(self.on.incarnations):
            replica = self.on.replica(name)
            log, commit = replica.log, replica.commit
            items = [f"{seq} {entry_text(entry)}" for seq, entry in enumerate(log.entries, log.base + 1)]
            start = f"compacted up to {log.base} (epoch {log.base_epoch})" if log.base else "nothing compacted"
            yield f"{name}: {start}; {', '.join(items) or 'no entries'}; commit {commit}"

    def compare(self, name: str, other: str) -> Iterator[str]:
        one, another = self.on.replica(name), self.on.replica(other)
        relation = "the same state" if one.engine.digest() == another.engine.digest() else "different states"
        yield f"{name} and {other} have {relation}, commit {one.commit} and {another.commit}"

    def compact(self, name: str, upto: str) -> Iterator[str]:
        self.on.replica(name).log.compact(int(upto))
        yield from ()

    def elect(self, name: str) -> Iterator[str]:
        self.on.elect(name)
        yield from self.row()

    def fence(self, name: str) -> Iterator[str]:
        self.on.fence(name)
        yield from self.row()

    def unfence(self, name: str) -> Iterator[str]:
        self.on.unfence(name)
        yield from self.row()

    def restart(self, name: str) -> Iterator[str]:
        self.on.restart(name)
        self.shown.pop(name, None)
        yield from self.row()

    def reassign(self, *names: str) -> Iterator[str]:
        if not self.on.reassign(*names):
            yield "refused"
        yield from self.row()

    def transfer(self, name: str, target: str) -> Iterator[str]:
        self.on.replica_manager[name].transfer_leadership(self.on.replica(name), target)
        yield from ()

    def decide(self, name: str, *no: str) -> Iterator[str]:
        decision = self.on.decide(name, grants=not no)
        if decision is None:
            yield f"{name}: has no request"
            return
        wanted = decision.request.changes[0][3]
        outcome = "granted" if decision.made else "refused"
        if decision.request.is_transfer:
            yield f"{name}: asks for {wanted} as the leader: {outcome}"
        else:
            yield f"{name}: asks for the ISR {' '.join(f'{n}@{number}' for n, number in wanted)}: {outcome}"
        yield from self.row()

    def decide_again(self) -> Iterator[str]:
        self.on.decide_again()
        yield from self.row()

    def reply(self, name: str) -> Iterator[str]:
        assert self.on.decisions, "nothing was decided"
        self.on.reply(name, self.on.decisions[-1])
        yield from ()

    def send_table(self, *names: str) -> Iterator[str]:
        self.on.apply_table(*names)
        yield from ()

    def row(self) -> Iterator[str]:
        row = self.on.rows[0]
        members = " ".join(f"{name}@{number}" for name, number in row.in_sync) or "nobody"
        eligible = " ".join(f"{name}@{number}" for name, number in row.eligible)
        fenced = f", fenced {' '.join(sorted(self.on.fenced))}" if self.on.fenced else ""
        also = f", eligible {eligible}" if eligible else ""
        if self.on.has_moved:
            also += f", replicas on {' '.join(row.replicas)}"
        also += f", adding {' '.join(row.adding)}" if row.adding else ""
        also += f", removing {' '.join(row.removing)}" if row.removing else ""
        yield f"row {row.version}: epoch {row.epoch}, led by {row.leader or 'nobody'}, in sync {members}{also}{fenced}"

    # -- output

    def changes(self) -> Iterator[str]:
        """Yield the state of each replica that has changed, and the replies to clients."""
        for name, replica_manager in self.on.replica_manager.items():
            replica = replica_manager.replicas.get(0)
            line = self.line_of(replica) if replica is not None else "has no replica"
            if self.shown.get(name) != line:
                self.shown[name] = line
                yield f"{name}: {line}"
        answers, self.on.answered = self.on.answered, []
        for name, ticket, result in answers:
            yield from self.replied(name, ticket, result)
        for name, key in self.on.confirmed:
            yield f"client: {self.found(self.on.replica(name), key)}"
        for name, key in self.on.unconfirmed:
            yield f"client: {name} refuses the read of {key}"
        for ticket in self.on.undecided:
            what = ticket.text if isinstance(ticket, Attempt) else ticket
            yield f"client: the outcome of {what} is unknown"
        self.on.confirmed, self.on.unconfirmed, self.on.undecided = [], [], []

    def replied(self, name: str, ticket: Any, result: Any) -> Iterator[str]:
        if not isinstance(ticket, Attempt):
            yield f"client: {ticket} is {'written' if result is True else 'not written'}"
        elif not ticket.session:
            self.sessions[ticket.text] = result
            yield f"client: session {ticket.text} is open"
        else:
            request_hooks.on_result(self.memories.setdefault(name, {}), ticket, result)
            what = f"is refused, {result.refusal.name}" if isinstance(result, Refused) else f"gets {result}"
            yield f"client: {ticket.text} {what}"

    def line_of(self, replica: Replica) -> str:
        view, leader_state = replica.view, replica.leader_state
        assert view is not None
        if leader_state is not None:
            counted = " ".join(progress.member.name for progress in leader_state.required_acks) or "nobody"
            ready = "ready" if replica.is_ready else "not ready"
            short = "" if leader_state.can_commit else ", too few in sync"
            return f"leads epoch {view.epoch}, {ready}{short}; needs acks of {counted}; commit {replica.commit}"
        leader = view.leader.name if view.leader is not None else "nobody"
        aligned = "" if replica.aligned_epoch == view.epoch else ", not aligned"
        listed = "" if replica.me in view.assigned else ", not assigned"
        return f"follows {leader} in epoch {view.epoch}{listed}{aligned}; commit {replica.commit}"
